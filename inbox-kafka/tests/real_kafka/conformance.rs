//! The suite for brokers, and other tests of connections, over TLS and SASL.

use std::time::Duration;

use inbox_conformance::async_trait;
use inbox_conformance::broker::{Fixture, Publishing};
use inbox_consumer::Broker;
use inbox_core::{ErrorKind, Headers, Result};
use inbox_kafka::{ID_HEADER, Kafka};
use tokio::sync::{Mutex, MutexGuard};

use crate::server::{SERVER, secure_topic};
use crate::support::{Topic, ack, eventually, failure, fetch, numbers, receive};

struct Subscription {
    topic: Topic,
    /// One test at a time uses the proxy, because it cuts all its connections.
    _turn: MutexGuard<'static, ()>,
}

impl Subscription {
    async fn new() -> Self {
        static PROXY: Mutex<()> = Mutex::const_new(());
        Self {
            topic: secure_topic(),
            _turn: PROXY.lock().await,
        }
    }
}

#[async_trait]
impl Fixture for Subscription {
    type Broker = Kafka;

    async fn connect(&self) -> Result<Kafka> {
        Ok(self.topic.broker())
    }

    async fn publish(&self, id: Option<&str>, headers: &Headers, payload: &[u8]) -> Result<()> {
        let headers = headers.iter().chain(id.map(|id| (ID_HEADER, id.as_bytes())));
        let headers: Vec<_> = headers.map(|(name, value)| (name, Some(value))).collect();
        self.topic.produce(None, &headers, Some(payload)).await;
        Ok(())
    }

    async fn disconnect(&self) -> Result<()> {
        SERVER.proxy().cut();
        Ok(())
    }

    async fn publisher(&self) -> Result<Option<Publishing>> {
        Ok(Some(Publishing::new(
            self.topic.publisher(),
            &self.topic.name,
            "missing",
        )))
    }
}

inbox_conformance::broker_laws!(Subscription::new().await);

#[tokio::test]
async fn wrong_password_or_unknown_certificate_stops_the_consumer() {
    let subscription = Subscription::new().await;
    let Topic { name, config } = &subscription.topic;
    for config in [
        config.clone().set("sasl.password", "wrong"),
        config.clone().remove("ssl.ca.pem"),
    ] {
        let error = failure(&Kafka::new(config, &[name]).unwrap(), |error| !error.is_retryable()).await;
        assert_eq!(error.kind(), ErrorKind::Denied, "{error}");
    }
}

#[tokio::test]
async fn member_that_was_expelled_joins_again_and_replays() {
    let mut subscription = Subscription::new().await;
    let topic = &mut subscription.topic;
    topic
        .config
        .set("session.timeout.ms", "3000")
        .set("max.poll.interval.ms", "3000");
    topic.fill(0..2, 1).await;
    let broker = topic.broker();
    let old = receive(&broker, 2).await;

    // The commit of this ack gets no answer, so the member cannot poll either.
    SERVER.proxy().silence(true);
    ack(&broker, &old[0]).await.ok();
    tokio::time::sleep(Duration::from_secs(5)).await;
    SERVER.proxy().silence(false);
    eventually("the replay", async || numbers(&fetch(&broker, 2).await).contains(&1)).await;
    assert!(!broker.is_current(&old[1].receipt));
}
