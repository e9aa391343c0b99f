//! Handwritten programs. They have no retries, time limits or dead letters.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use futures_util::{Stream, StreamExt};
use inbox::MessageId;
use inbox::nats::async_nats::jetstream::Message;
use inbox::postgres::sqlx::{self, PgConnection};
use inbox::uuid::Uuid;

use crate::setup::{BATCH, CONCURRENCY, PREFETCH, Work, number, write_effect, write_effects};

/// Whether a pipeline skips duplicates.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Records {
    Written,
    None,
}

/// Inserts a row per message, commits, and waits until the server has confirmed the acks.
pub(crate) async fn simple_loop(work: &Work, batch: usize) -> Duration {
    let start = Instant::now();
    let messages = work.consumer.messages().await.unwrap();
    let mut batches = messages
        .map(Result::unwrap)
        .take(work.messages as usize)
        .ready_chunks(batch);
    while let Some(batch) = batches.next().await {
        let mut tx = work.pool.begin().await.unwrap();
        for message in &batch {
            write_effect(&mut tx, &message.payload).await.unwrap();
        }
        tx.commit().await.unwrap();
        for confirmed in join_all(batch.iter().map(Message::double_ack)).await {
            confirmed.unwrap();
        }
    }
    start.elapsed()
}

/// Pulls continuously, runs several transactions at once, writes each batch in one statement, and asks for a confirmation
/// of its last ack only.
pub(crate) async fn pipeline(work: &Work, records: Records) -> Duration {
    let start = Instant::now();
    let batches = batches(work).await;
    let process = async |batch: Vec<Message>| {
        let mut tx = work.pool.begin().await.unwrap();
        let new = match records {
            Records::Written => claim(&mut tx, &batch).await,
            Records::None => batch.iter().collect(),
        };
        write_effects(&mut tx, new.iter().map(|message| number(&message.payload)).collect())
            .await
            .unwrap();
        tx.commit().await.unwrap();
        acknowledge(batch).await;
    };
    batches.for_each_concurrent(CONCURRENCY, process).await;
    start.elapsed()
}

/// Pulls and acknowledges like the pipeline, without a database. No program can skip messages with less work.
pub(crate) async fn only_acks(work: &Work) -> Duration {
    let start = Instant::now();
    batches(work).await.for_each_concurrent(CONCURRENCY, acknowledge).await;
    start.elapsed()
}

async fn batches(work: &Work) -> impl Stream<Item = Vec<Message>> {
    let pull = work.consumer.stream().max_messages_per_batch(PREFETCH);
    let messages = pull.messages().await.unwrap().map(Result::unwrap);
    messages.take(work.messages as usize).chunks(BATCH)
}

async fn acknowledge(batch: Vec<Message>) {
    let (last, others) = batch.split_last().unwrap();
    for message in others {
        message.ack().await.unwrap();
    }
    last.double_ack().await.unwrap();
}

/// Writes records, and returns the messages that had none.
async fn claim<'m>(tx: &mut PgConnection, batch: &'m [Message]) -> Vec<&'m Message> {
    const CLAIM: &str = "INSERT INTO inbox_events (event_id, consumer_group) SELECT unnest($1), 'billing'
                         ON CONFLICT DO NOTHING RETURNING event_id";
    let texts = batch
        .iter()
        .map(|message| message.headers.as_ref().unwrap().get("Nats-Msg-Id").unwrap());
    let ids: Vec<Uuid> = texts
        .map(|text| MessageId::new(text.as_str()).unwrap().as_uuid())
        .collect();
    let mut sorted = ids.clone();
    sorted.sort_unstable();
    let new: Vec<Uuid> = sqlx::query_scalar(CLAIM).bind(sorted).fetch_all(tx).await.unwrap();
    let mut new: HashSet<Uuid> = new.into_iter().collect();
    batch
        .iter()
        .zip(ids)
        .filter(|(_, id)| new.remove(id))
        .map(|(message, _)| message)
        .collect()
}
