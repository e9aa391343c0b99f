//! Programs that use the library.

use std::time::{Duration, Instant};

use inbox::nats::JetStream;
use inbox::postgres::{PostgresInbox, sqlx};
use inbox::{Consumer, ConsumerCounts};
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::setup::{BATCH, CONCURRENCY, PREFETCH, Work, number, write_effect, write_effects};

/// A consumer with 16 workers, and a handler that waits.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Slow {
    /// 10 ms per message.
    Unordered,
    /// 10 ms per message, with 1,000 ordering keys.
    Ordered,
    /// 50 ms per message.
    New,
    /// 50 ms per message, and all messages are due in the store.
    Retries,
}

/// Returns a consumer that stops when `count` includes all messages and the server has all acks, and the time until then.
fn consumer(
    work: &Work,
    count: fn(ConsumerCounts) -> u64,
) -> (Consumer<JetStream, PostgresInbox>, oneshot::Receiver<Duration>) {
    let start = Instant::now();
    let broker = JetStream::new(work.consumer.clone())
        .unwrap()
        .context(work.context.clone());
    let consumer = Consumer::new(broker, work.inbox.clone()).checkpoints(work.checkpointing);
    let counts = consumer.counts();
    let observed = work.consumer.clone();
    let messages = u64::from(work.messages);
    let (send_time, time) = oneshot::channel();
    let done = async move {
        while count(counts.get()) < messages || observed.get_info().await.unwrap().num_ack_pending > 0 {
            // Look seldom at first, because the handwritten programs do not pay for this.
            let is_near = count(counts.get()) > messages * 9 / 10;
            sleep(Duration::from_millis(if is_near { 1 } else { 20 })).await;
        }
        let _ = send_time.send(start.elapsed());
    };
    (consumer.until(done), time)
}

pub(crate) async fn one_by_one(work: &Work, batch: usize, prefetch: Option<usize>) -> Duration {
    let (consumer, time) = consumer(work, |counts| counts.processed + counts.skipped);
    let consumer = match prefetch {
        Some(messages) => consumer.prefetch(messages),
        None => consumer,
    };
    consumer
        .batch(batch)
        .run(async |tx, message| write_effect(tx, &message.payload).await)
        .await
        .unwrap();
    time.await.unwrap()
}

pub(crate) async fn whole_batches(work: &Work) -> Duration {
    let (consumer, time) = consumer(work, |counts| counts.processed + counts.skipped);
    let consumer = consumer.batch(BATCH).concurrency(CONCURRENCY).prefetch(PREFETCH);
    let run = consumer.run_batches(async |tx, messages| {
        write_effects(tx, messages.iter().map(|message| number(&message.payload)).collect()).await
    });
    run.await.unwrap();
    time.await.unwrap()
}

pub(crate) async fn slow(work: &Work, slow: Slow) -> Duration {
    if matches!(slow, Slow::Retries) {
        fail_once(work).await;
    }
    let (consumer, time) = consumer(work, |counts| counts.processed);
    let (consumer, millis) = match slow {
        Slow::Unordered => (consumer, 10),
        Slow::Ordered => (
            consumer.in_order_of(|message| (number(&message.payload) % 1_000).to_string()),
            10,
        ),
        Slow::New | Slow::Retries => (consumer, 50),
    };
    let run = consumer.concurrency(16).run(async |tx, message| {
        sleep(Duration::from_millis(millis)).await;
        write_effect(tx, &message.payload).await
    });
    run.await.unwrap();
    time.await.unwrap()
}

/// Moves all messages to the store, and makes them due.
async fn fail_once(work: &Work) {
    const HOUR: Duration = Duration::from_secs(3_600);
    let failing = consumer(work, |counts| counts.failed)
        .0
        .concurrency(4)
        .backoff(HOUR, HOUR);
    failing.run(async |_, _| Err("the first attempt fails")).await.unwrap();
    sqlx::query("UPDATE inbox_pending SET available_at = now()")
        .execute(&work.pool)
        .await
        .unwrap();
}
