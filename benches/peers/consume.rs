//! The commands that run a consumer.

use std::io::stdin;
use std::time::Duration;

use inbox::kafka::Kafka;
use inbox::kafka::rdkafka::ClientConfig;
use inbox::postgres::PostgresInbox;
use inbox::{Broker, Consumer, Message};
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::driver::Driver;
use crate::measure::{EFFECTS, commits, now, report};
use crate::{Billing, Order, Result};

pub(crate) const ONE: &str = "INSERT INTO effects (n) VALUES ($1)";
const SLOW: &str = "INSERT INTO effects (n) SELECT $1 FROM pg_sleep(0.01)";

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
    run.await?;
    report(EFFECTS, total, 0.0).await
}

pub(crate) async fn singly<P: Driver>(inbox: Billing<P>, total: u32, prefetch: Option<usize>) -> Result {
    let consumer = Consumer::from_store(inbox).concurrency(16);
    let (consumer, rate) = timed(prefetch.into_iter().fold(consumer, Consumer::prefetch), total);
    consumer
        .run(async |tx, message| P::one(tx, ONE, from_json(message)).await)
        .await?;
    report(EFFECTS, total, rate.await?).await
}

pub(crate) async fn in_batches<P: Driver>(inbox: Billing<P>, total: u32, size: usize) -> Result {
    let (consumer, rate) = timed(Consumer::from_store(inbox).batch(size).concurrency(3), total);
    let run = consumer.run_batches(async |tx, batch| P::many(tx, batch.iter().map(|m| from_json(m)).collect()).await);
    run.await?;
    report(EFFECTS, total, rate.await?).await
}

/// Reads the topic once for each Kafka group on the standard input.
pub(crate) async fn for_each_group(address: &str, topic: &str, read: impl AsyncFn(Kafka) -> Result) -> Result {
    println!("ready");
    for group in stdin().lines() {
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", address).set("group.id", group?);
        read(Kafka::new(&config, &[topic])?).await?;
    }
    Ok(())
}

pub(crate) async fn kafka_in_batches<P: Driver>(kafka: Kafka, inbox: Billing<P>, total: u32, size: usize) -> Result {
    let consumer = Consumer::new(kafka, inbox)
        .batch(size)
        .concurrency(3)
        .prefetch(4 * size);
    let (consumer, rate) = timed(consumer, total);
    let run = consumer.run_batches(async |tx, batch| P::many(tx, batch.iter().map(|m| from_digits(m)).collect()).await);
    run.await?;
    report(EFFECTS, total, rate.await?).await
}

pub(crate) async fn kafka_in_order<P: Driver>(kafka: Kafka, inbox: Billing<P>, total: u32) -> Result {
    let consumer = Consumer::new(kafka, inbox)
        .in_order_of_keys()
        .concurrency(16)
        .prefetch(200);
    let (consumer, rate) = timed(consumer, total);
    consumer
        .run(async |tx, message| P::one(tx, SLOW, from_digits(message)).await)
        .await?;
    report(EFFECTS, total, rate.await?).await
}

/// Stops the consumer after `total` commits, and sends their rate.
fn timed<B: Broker, P: Driver>(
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

fn from_digits(message: &Message) -> i64 {
    std::str::from_utf8(&message.payload[..10]).unwrap().parse().unwrap()
}
