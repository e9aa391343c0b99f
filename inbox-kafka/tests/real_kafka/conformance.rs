//! The suite for brokers, and other tests of connections, over TLS and SASL.

use inbox_conformance::async_trait;
use inbox_conformance::broker::{Fixture, Law, Outcome, Publishing, run_law};
use inbox_consumer::Broker;
use inbox_core::{Headers, Result};
use inbox_kafka::{ID_HEADER, Kafka};
use tokio::sync::{Mutex, MutexGuard};

use crate::checkpoints::lose_offsets;
use crate::protocols::{Protocol, concurrently, with_both_protocols};
use crate::server::{SERVER, log_in, use_tls};
use crate::support::{Topic, WAIT, ack, fetch, numbers, progress, receive};

struct Subscription {
    topic: Topic,
    /// One test at a time uses the proxy, because it cuts all its connections.
    turn: Option<MutexGuard<'static, ()>>,
}

impl Subscription {
    fn direct(protocol: Protocol) -> Self {
        let mut topic = protocol.topic(1, &[]);
        log_in(&mut topic.config, "billing");
        Self { topic, turn: None }
    }

    async fn proxied(protocol: Protocol) -> Self {
        static PROXY: Mutex<()> = Mutex::const_new(());
        let mut topic = Self::direct(protocol).topic;
        use_tls(&mut topic.config);
        let turn = Some(PROXY.lock().await);
        Self { topic, turn }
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
        assert!(self.turn.is_some(), "this law needs the proxy");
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

#[test]
fn laws_for_brokers_hold() {
    let rows = Law::ALL
        .iter()
        .flat_map(|&law| Protocol::BOTH.map(|protocol| (law, protocol)));
    concurrently(rows, async |(law, protocol)| {
        let subscription = match law {
            Law::Reconnect | Law::StaleReceipts | Law::Publish => Subscription::proxied(protocol).await,
            _ => Subscription::direct(protocol),
        };
        if let Outcome::Failed(failure) = run_law(law, subscription).await {
            panic!("{failure}");
        }
    });
}

#[test]
fn member_that_was_expelled_joins_again_and_replays() {
    with_both_protocols(async |protocol| {
        let mut subscription = Subscription::proxied(protocol).await;
        let topic = &mut subscription.topic;
        protocol.limit_silence(topic, "3000");
        topic.fill(0..2, 1).await;
        let broker = topic.broker();
        let old = receive(&broker, 2).await;

        // The commit of this ack gets no answer, so the member cannot poll either.
        SERVER.proxy().silence(true);
        ack(&broker, &old[0]).await.ok();
        let mut outsider = Topic::at(&SERVER.address());
        outsider.config.set("group.id", &topic.name);
        outsider.name.clone_from(&topic.name);
        // Waits until Kafka has expelled the member.
        outsider.move_to(0, "").await;
        SERVER.proxy().silence(false);
        WAIT.eventually("the replay", async || numbers(&fetch(&broker, 2).await).contains(&1))
            .await;
        assert!(!broker.is_current(&old[1].receipt));
    });
}

/// With the new protocol, the answer that the group does not exist is fatal for the client.
#[test]
fn member_joins_again_if_the_coordinator_no_longer_knows_its_group() {
    with_both_protocols(async |protocol| {
        let mut subscription = Subscription::proxied(protocol).await;
        let topic = &mut subscription.topic;
        if protocol == Protocol::Classic {
            topic.config.set("session.timeout.ms", "3000");
        }
        topic.fill(0..1, 1).await;
        let broker = topic.broker();
        ack(&broker, &receive(&broker, 1).await[0]).await.unwrap();
        progress(&broker, |progress| progress.floor == 1).await;

        SERVER.proxy().silence(true);
        let mut outsider = Topic::at(&SERVER.address());
        outsider.name.clone_from(&topic.name);
        lose_offsets(&outsider).await;
        SERVER.proxy().silence(false);
        let again = receive(&broker, 1).await;
        assert_eq!(numbers(&again), [0]);
        ack(&broker, &again[0]).await.unwrap();
        WAIT.eventually("the end of the outage", async || broker.fetch(1).await.is_ok())
            .await;
    });
}
