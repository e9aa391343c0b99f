//! The commands that run a consumer or a relay.

use std::time::Duration;

use inbox::postgres::PostgresInbox;
use inbox::{Broker, Consumer, Message, Outbox, Transactions};
use inbox_benches::producer::Confirming;
use tokio::spawn;
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::driver::{Driver, event};
use crate::measure::{EFFECTS, commits, now, report};
use crate::{Billing, Order, Result};

pub(crate) const ONE: &str = "INSERT INTO effects (n) VALUES ($1)";

pub(crate) async fn when_idle<P: Driver>(inbox: Billing<P>, total: u32) -> Result {
    let consumer = Consumer::from_store(inbox).concurrency(16);
    let counts = consumer.counts();
    let consumer = consumer.until(async move {
        while counts.get().processed < total.into() {
            sleep(Duration::from_millis(100)).await;
        }
    });
    println!("ready");
    let run = consumer.run(async |tx, message| {
        println!("started {} {}", from_json(message), now());
        P::one(tx, ONE, from_json(message)).await
    });
    spawn(run).await??;
    report(EFFECTS, total, 0.0).await
}

pub(crate) async fn singly<P: Driver>(
    inbox: Billing<P>,
    total: u32,
    workers: usize,
    prefetch: Option<usize>,
) -> Result {
    let consumer = Consumer::from_store(inbox).concurrency(workers);
    let (consumer, rate) = timed(prefetch.into_iter().fold(consumer, Consumer::prefetch), total);
    spawn(consumer.run(async |tx, message| P::one(tx, ONE, from_json(message)).await)).await??;
    report(EFFECTS, total, rate.await?).await
}

pub(crate) async fn in_batches<P: Driver>(inbox: Billing<P>, total: u32, size: usize) -> Result {
    let (consumer, rate) = timed(Consumer::from_store(inbox).batch(size).concurrency(3), total);
    let run = consumer.run_batches(async |tx, batch| P::many(tx, batch.iter().map(|m| from_json(m)).collect()).await);
    spawn(run).await??;
    report(EFFECTS, total, rate.await?).await
}

pub(crate) async fn in_relay<P: Driver>(inbox: Billing<P>, total: u32) -> Result {
    let outbox = Outbox::new(&inbox)?;
    for first in (0..total).step_by(1_000) {
        let events: Vec<_> = (first..total.min(first + 1_000)).map(event).collect();
        let mut tx = inbox.store().begin().await?;
        outbox.send_batch(&mut tx, events).await?;
        inbox.store().commit(tx).await?;
    }
    let relay = outbox.relay(Confirming);
    let counts = relay.counts();
    let relay = relay.until(async move { println!("rate {}", commits(counts, total).await) });
    assert_eq!(relay.run().await?.processed, u64::from(total));
    Ok(())
}

/// Stops the consumer after `total` commits, and sends their rate.
pub(crate) fn timed<B: Broker, P: Driver>(
    consumer: Consumer<B, PostgresInbox<P>>,
    total: u32,
) -> (Consumer<B, PostgresInbox<P>>, oneshot::Receiver<f64>) {
    let (counts, (send, rate)) = (consumer.counts(), oneshot::channel());
    let done = async move { send.send(commits(counts, total).await).unwrap() };
    (consumer.until(done), rate)
}

pub(crate) fn from_json(message: &Message) -> i64 {
    serde_json::from_slice::<Order>(&message.payload).unwrap().n.into()
}
