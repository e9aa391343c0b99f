//! Tests with a cluster of three nodes. `scripts/test replicated` runs them.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod outbox;

use inbox_consumer::{Broker, Publisher};
use inbox_core::{Message, MessageId, Result};
use inbox_rabbitmq::{Endpoint, Queue, RabbitMq, RabbitMqPublisher};
use inbox_test_servers::RabbitMqCluster;
use inbox_test_support::{Logs, Wait};

use crate::outbox::{outbox, send};

const EXCHANGE: &str = "amq.direct";
const LOST_NODE: usize = 2;

/// Repeats a call until it finds something. Each error on the way must be an outage.
async fn after_outage<T>(call: impl AsyncFn() -> Result<Option<T>>) -> T {
    let look = async || {
        call().await.unwrap_or_else(|error| {
            assert!(error.is_retryable(), "{error:#}");
            eprintln!("waiting: {error:#}");
            None
        })
    };
    Wait::seconds(180).every_millis(100).strict().find(look).await
}

async fn publish(publisher: &RabbitMqPublisher, key: &str) -> Result<()> {
    let mut message = Message::new(MessageId::new(key)?, key);
    message.subject = key.into();
    publisher.publish(&[&message]).await.remove(0)
}

async fn receive(broker: &RabbitMq, key: &str) {
    after_outage(async || {
        Ok(broker
            .fetch(1)
            .await?
            .pop()
            .filter(|fetched| fetched.message.subject == key))
    })
    .await;
}

/// One test, because a cluster takes long to start.
#[tokio::test(flavor = "multi_thread")]
async fn node_that_is_down_causes_no_dead_letter_no_silent_loss_and_no_wait_for_other_queues() {
    let mut cluster = RabbitMqCluster::start();
    let (logs, _collecting) = Logs::warnings();
    let is_old = cluster.node(0).log().contains("RabbitMQ 3.10.");
    let urls = cluster.urls();
    let [alive, lost] = [0, LOST_NODE].map(|node| Endpoint::new(&urls[node]).unwrap());
    let both = || Endpoint::new(&urls[LOST_NODE]).unwrap().or(&urls[0]).unwrap();

    let classic = Queue::classic("classic")
        .bind(EXCHANGE, "classic")
        .bind(EXCHANGE, "shared");
    let quorum = Queue::quorum("quorum")
        .bind(EXCHANGE, "quorum")
        .bind(EXCHANGE, "shared");
    let (mut brokers, publisher) = (Vec::new(), RabbitMqPublisher::new(alive.clone()).exchange(EXCHANGE));
    for queue in [classic, quorum] {
        after_outage(async || queue.declare(&lost).await.map(Some)).await;
        let broker = RabbitMq::connect(both(), queue).await.unwrap();
        broker.keep_order();
        after_outage(async || broker.fetch(1).await.map(Some)).await;
        brokers.push(broker);
    }

    let late = Queue::classic("late").bind(EXCHANGE, "late");
    after_outage(async || late.declare(&lost).await.map(Some)).await;
    // One of its two members is on the node that it is declared through.
    let pair = Queue::quorum("pair").argument("x-quorum-initial-group-size", 2);
    after_outage(async || pair.declare(&lost).await.map(Some)).await;
    after_outage(async || Queue::classic("healthy").declare(&alive).await.map(Some)).await;
    let outbox = outbox();
    let relay = outbox.relay(RabbitMqPublisher::new(alive.clone()));
    let counts = relay.counts();
    let confirmed = async |count| after_outage(async || Ok((counts.get().processed == count).then_some(()))).await;
    tokio::spawn(relay.run());
    send(&outbox, vec!["pair"]).await;
    confirmed(1).await;

    cluster.kill(LOST_NODE);
    // A queue without a majority does not hold up the other 98 %.
    send(&outbox, [vec!["pair"], vec!["healthy"; 49]].concat().repeat(20)).await;
    confirmed(1 + 980).await;
    after_outage(async || publish(&publisher, "quorum").await.map(Some)).await;
    // An old queue may still count the consumer of the lost node.
    after_outage(async || match brokers[1].fetch(1).await {
        Err(error) if is_old && error.details().contains("does not take turns") => Ok(Some(())),
        // A new server may keep its lock.
        Err(error) if !is_old && error.details().contains("another connection holds") => Ok(Some(())),
        fetched => Ok(fetched?.pop().map(drop)),
    })
    .await;
    for _ in 0..3 {
        let by_name = RabbitMqPublisher::new(alive.clone());
        for result in [publish(&publisher, "classic").await, publish(&by_name, "classic").await] {
            assert!(result.as_ref().unwrap_err().is_retryable(), "{result:?}");
        }
        assert!(brokers[0].fetch(1).await.unwrap_err().is_retryable());
    }
    let is_confirmed = publish(&publisher, "shared").await.is_ok();
    assert!(is_old || !is_confirmed);
    assert_eq!(logs.count("code=rabbitmq_unsafe_version") > 0, is_old);
    assert_eq!(logs.count("upgrade to 3.11") > 0, is_old);

    // Consumers that start now wait for their queue.
    let late = [Queue::classic("late"), Queue::existing("late")];
    let late = late.map(|queue| RabbitMq::connect_lazy(alive.clone(), queue).prefetch(1));
    for broker in &late {
        after_outage(async || match broker.fetch(1).await.unwrap_err() {
            error if error.is_retryable() && error.details().contains("NOT_FOUND") => Ok(Some(())),
            error => Err(error),
        })
        .await;
    }

    cluster.start_again(LOST_NODE);
    for broker in &late {
        after_outage(async || publish(&publisher, "late").await.map(Some)).await;
        receive(broker, "late").await;
    }
    after_outage(async || publish(&publisher, "classic").await.map(Some)).await;
    receive(&brokers[0], "classic").await;
    after_outage(async || publish(&publisher, "quorum").await.map(Some)).await;
    receive(&brokers[1], "quorum").await;
    confirmed(1 + 1_000).await;
}
