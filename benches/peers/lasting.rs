//! The commands that keep a queue busy for minutes.

use std::io::stdin;
use std::time::Duration;

use inbox::{Consumer, NewMessage, Outbox, Transactions};
use inbox_benches::producer::{Confirming, Producer};

use crate::consume::{ONE, from_json};
use crate::driver::Driver;
use crate::measure::{EFFECTS, report};
use crate::{Billing, Result};

/// Runs a consumer with a transaction per message, and 16 at once.
pub(crate) async fn consume<P: Driver>(inbox: Billing<P>, time: Duration, keys: u32) -> Result {
    let consumer = Consumer::from_store(inbox.clone()).concurrency(16);
    let producer = Producer::new(consumer.counts(), time, keys);
    let enqueue = async |messages: Vec<NewMessage>| {
        let mut tx = inbox.store().begin().await?;
        inbox.enqueue_batch(&mut tx, messages).await?;
        inbox.store().commit(tx).await
    };
    let (stop, stopped) = tokio::sync::oneshot::channel();
    let consumer = consumer.until(async { stopped.await.unwrap_or_default() });
    let run = tokio::spawn(consumer.run(async |tx, message| P::one(tx, ONE, from_json(message)).await));
    let rate = producer.run(enqueue).await?;
    // The caller looks at what an idle consumer costs.
    println!("idle {}", producer.sent.get());
    tokio::task::spawn_blocking(|| stdin().lines().count()).await?;
    drop(stop);
    run.await??;
    report(EFFECTS, producer.sent.get(), rate).await
}

/// Runs a relay whose broker confirms each message at once.
pub(crate) async fn relay<P: Driver>(inbox: Billing<P>, time: Duration, keys: u32) -> Result {
    let (outbox, (stop, stopped)) = (Outbox::new(&inbox)?, tokio::sync::oneshot::channel());
    let relay = outbox.relay(Confirming);
    let relay = relay.until(async { stopped.await.unwrap_or_default() });
    let producer = Producer::new(relay.counts(), time, keys);
    let send = async |messages: Vec<NewMessage>| {
        let mut tx = inbox.store().begin().await?;
        outbox.send_batch(&mut tx, messages).await?;
        inbox.store().commit(tx).await
    };
    let run = tokio::spawn(relay.run());
    let rate = producer.run(send).await?;
    drop(stop);
    assert_eq!(run.await??.processed, u64::from(producer.sent.get()));
    println!("rate {rate}");
    Ok(())
}
