//! Writes batches from Kafka. One thread polls, and three connections claim with fingerprints. It keeps no checkpoint and
//! commits no offset.

use std::collections::HashSet;
use std::io::stdin;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use inbox::kafka::rdkafka::consumer::{BaseConsumer, Consumer};
use inbox::kafka::rdkafka::message::{BorrowedMessage, Headers};
use inbox::kafka::rdkafka::{ClientConfig, Message};
use inbox::postgres::tokio_postgres::types::Type;
use inbox::uuid::Uuid;
use inbox::{Fingerprint, MessageId};
use tokio::sync::{Mutex, mpsc};
use tokio::task::JoinSet;

use super::{BEGIN, COMMIT, Commits, connect, statement};
use crate::Result;
use crate::driver::MANY;
use crate::kafka::from_digits;

/// The id, the fingerprint and the effect's number.
type Record = (Uuid, Uuid, i64);

/// Reads the topic once for each Kafka group on the standard input.
pub(crate) async fn for_each_group(address: &str, topic: &str, total: u32, size: usize) -> Result {
    println!("ready");
    for group in stdin().lines() {
        let consumer: BaseConsumer = ClientConfig::new()
            .set("bootstrap.servers", address)
            .set("group.id", group?)
            .set("enable.auto.commit", "false")
            .set("auto.offset.reset", "earliest")
            .set("check.crcs", "true")
            .set("fetch.queue.backoff.ms", "10")
            .set("fetch.wait.max.ms", "100")
            .set("queued.min.messages", "10000")
            .create()?;
        consumer.subscribe(&[topic])?;
        let (sender, batches) = mpsc::channel(4);
        let poller = thread::spawn(move || poll(&consumer, size, &sender));
        let (batches, commits) = (Arc::new(Mutex::new(batches)), Commits::default());
        let mut workers = JoinSet::new();
        for _ in 0..3 {
            let work = work(Arc::clone(&batches), commits.clone());
            workers.spawn(async { work.await.unwrap() });
        }
        commits.report(total).await?;
        workers.shutdown().await;
        drop(batches);
        poller.join().unwrap();
    }
    Ok(())
}

fn poll(consumer: &BaseConsumer, size: usize, batches: &mpsc::Sender<Vec<Record>>) {
    while !batches.is_closed() {
        let messages = std::iter::from_fn(|| consumer.poll(Duration::from_millis(10)));
        let batch: Vec<_> = messages.take(size).map(|message| read(&message.unwrap())).collect();
        if !batch.is_empty() {
            drop(batches.blocking_send(batch));
        }
    }
}

fn read(message: &BorrowedMessage<'_>) -> Record {
    let (id, payload) = (message.headers().unwrap().get(0), message.payload().unwrap());
    let id = MessageId::new(std::str::from_utf8(id.value.unwrap()).unwrap()).unwrap();
    let fingerprint = Uuid::from_bytes(Fingerprint::of(payload).into());
    (id.as_uuid(), fingerprint, from_digits(payload))
}

async fn work(batches: Arc<Mutex<mpsc::Receiver<Vec<Record>>>>, commits: Commits) -> Result {
    let (client, sql) = (connect().await?, statement("claim.with_fingerprint.batch"));
    let types = [Type::TEXT, Type::UUID_ARRAY, Type::UUID_ARRAY];
    let (claim, effects) = (client.prepare_typed(sql, &types).await?, client.prepare(MANY).await?);
    let chain = format!("{COMMIT}; {BEGIN}");
    client.batch_execute(BEGIN).await?;
    loop {
        let Some(mut batch) = batches.lock().await.recv().await else {
            return Ok(());
        };
        // Concurrent batches must claim in one order, or they deadlock.
        batch.sort_unstable();
        batch.dedup_by_key(|(id, ..)| *id);
        let (ids, fingerprints): (Vec<_>, Vec<_>) = batch.iter().map(|(id, print, _)| (*id, *print)).unzip();
        let row = client.query_one(&claim, &[&"billing", &ids, &fingerprints]).await?;
        if row.get::<_, i64>("count") < i64::try_from(batch.len())? {
            let new: Option<&[u8]> = row.get(row.len() - 1);
            let new: HashSet<&[u8]> = new.unwrap_or_default().chunks(16).collect();
            batch.retain(|(id, ..)| new.contains(&id.as_bytes()[..]));
        }
        let numbers: Vec<_> = batch.iter().map(|(.., number)| *number).collect();
        client.execute(&effects, &[&numbers]).await?;
        client.batch_execute(&chain).await?;
        commits.add(batch.len());
    }
}
