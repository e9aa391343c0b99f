//! A service on PostgreSQL: a consumer from Kafka with ids by position, whose follow-ups a relay publishes to Kafka.

use std::time::Duration;

use inbox::kafka::rdkafka::ClientConfig;
use inbox::kafka::{Kafka, KafkaPublisher};
use inbox::{BoxError, Consumer, IdSource, LiveCounts, MemoryBroker, Message, MessageId, Outbox, Publisher};
use inbox_test_servers::{shared_kafka, unique_name};
use tokio::time::sleep;

use crate::databases::{Database, Postgres};
use crate::load::Ids;
use crate::{Reading, Result};

const MESSAGES: u32 = 400_000;

pub(crate) async fn compare(records: u32) -> Result {
    let random = rate(Ids::Random, records).await?;
    let ordered = rate(Ids::Ordered, records).await?;
    println!(
        "ordered ids {ordered:.0}/s against {random:.0}/s: {:.2}",
        ordered / random
    );
    Ok(())
}

/// Returns the follow-ups that are published per second. Half of the `records` are the outbox's.
async fn rate(ids: Ids, records: u32) -> Result<f64> {
    let database = Postgres::start().await?;
    let inbox = database.create().await?.inbox;
    let outbox = Outbox::new(&inbox)?;
    let (source, outbox) = match ids {
        Ids::Random => (IdSource::position(), outbox),
        Ids::Ordered => (IdSource::position().ordered().into(), outbox.ordered_ids_from(0)),
    };
    // Only a group without records can begin with ordered ids.
    let first = MemoryBroker::new().ids(source.clone());
    first.publish("orders", "first", "250");
    let start = Consumer::new(first.clone(), inbox.clone()).until(async move { first.drained().await });
    Box::pin(start.run(async |_, _| Ok::<_, BoxError>(()))).await?;
    tokio::try_join!(ids.fill(&inbox, records / 2), ids.fill(outbox.inbox(), records / 2))?;

    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", shared_kafka().address());
    let publisher = KafkaPublisher::new(&config)?;
    let orders = backlog(&publisher).await?;
    let invoices = topic();
    let broker = Kafka::new(config.set("group.id", unique_name()), &[&orders])?.ids(source);
    let consumer = Consumer::new(broker, inbox).batch(250);
    let relay = outbox.relay(publisher);
    let (handled, sent) = (consumer.counts(), relay.counts());
    let consuming = consumer.run_batches(async |tx, orders| {
        let invoice = |order: &&Message| outbox.follow_up_as(order, "invoice", "250").subject(&invoices);
        outbox
            .send_batch(tx, orders.iter().map(invoice).collect::<Vec<_>>())
            .await?;
        Ok::<_, BoxError>(())
    });
    let measuring = async {
        // This leaves out the time to join the group.
        reaches(&handled, 1).await;
        let start = Reading::of(&sent);
        reaches(&sent, MESSAGES).await;
        Reading::of(&sent).rate_since(start)
    };
    tokio::select! {
        rate = measuring => rate,
        ended = Box::pin(consuming) => Err(format!("the consumer has ended: {ended:?}").into()),
        ended = Box::pin(relay.run()) => Err(format!("the relay has ended: {ended:?}").into()),
    }
}

async fn reaches(counts: &LiveCounts, messages: u32) {
    while counts.get().processed < messages.into() {
        sleep(Duration::from_millis(10)).await;
    }
}

fn topic() -> String {
    let name = unique_name();
    shared_kafka().create_topic(&name, 3, &[]);
    name
}

async fn backlog(publisher: &KafkaPublisher) -> Result<String> {
    const BATCH: usize = 5_000;
    let mut order = Message::new(MessageId::new("unused")?, "250");
    order.subject = topic();
    for _ in (0..MESSAGES).step_by(BATCH) {
        for result in publisher.publish(&vec![&order; BATCH]).await {
            result?;
        }
    }
    Ok(order.subject)
}
