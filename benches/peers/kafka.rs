//! The commands that read from Kafka.

use std::io::stdin;

use inbox::Consumer;
use inbox::kafka::Kafka;
use inbox::kafka::rdkafka::ClientConfig;
use tokio::spawn;

use crate::consume::timed;
use crate::driver::Driver;
use crate::measure::{EFFECTS, report};
use crate::{Billing, Result};

const SLOW: &str = "INSERT INTO effects (n) SELECT $1 FROM pg_sleep(0.01)";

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

pub(crate) async fn in_batches<P: Driver>(kafka: Kafka, inbox: Billing<P>, total: u32, size: usize) -> Result {
    let consumer = Consumer::new(kafka, inbox)
        .batch(size)
        .concurrency(3)
        .prefetch(4 * size);
    let (consumer, rate) = timed(consumer, total);
    let run = consumer
        .run_batches(async |tx, batch| P::many(tx, batch.iter().map(|m| from_digits(&m.payload)).collect()).await);
    spawn(run).await??;
    report(EFFECTS, total, rate.await?).await
}

pub(crate) async fn in_order<P: Driver>(kafka: Kafka, inbox: Billing<P>, total: u32) -> Result {
    let consumer = Consumer::new(kafka, inbox)
        .in_order_of_keys()
        .concurrency(16)
        .prefetch(200);
    let (consumer, rate) = timed(consumer, total);
    spawn(consumer.run(async |tx, message| P::one(tx, SLOW, from_digits(&message.payload)).await)).await??;
    report(EFFECTS, total, rate.await?).await
}

pub(crate) fn from_digits(payload: &[u8]) -> i64 {
    std::str::from_utf8(&payload[..10]).unwrap().parse().unwrap()
}
