//! The laws on `MemoryBroker`.

use std::time::Duration;

use inbox_conformance::async_trait;
use inbox_conformance::broker::{Fixture, Law, Outcome, Publishing, run_law};
use inbox_consumer::{Broker, Committed, IdSource, MemoryBroker, Publisher};
use inbox_core::{ErrorKind, Headers, Result};

pub(crate) struct Memory(pub(crate) MemoryBroker);

impl Memory {
    pub(crate) fn new() -> Self {
        Self(MemoryBroker::with_ack_deadline(Duration::from_secs(2)))
    }
}

#[async_trait]
impl Fixture for Memory {
    type Broker = MemoryBroker;

    async fn connect(&self) -> Result<MemoryBroker> {
        Ok(self.0.clone())
    }

    async fn publish(&self, id: Option<&str>, headers: &Headers, payload: &[u8]) -> Result<()> {
        let id = id.map(|id| ("Message-Id", id.as_bytes()));
        self.0
            .publish_with_headers("orders", headers.iter().chain(id).collect(), payload);
        Ok(())
    }

    async fn disconnect(&self) -> Result<()> {
        let broker = self.0.clone();
        broker.set_available(false);
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_secs(1)).await;
            broker.set_available(true);
        });
        Ok(())
    }

    async fn publisher(&self) -> Result<Option<Publishing>> {
        Ok(Some(Publishing::new(self.0.clone(), "orders", "")))
    }
}

#[tokio::test(start_paused = true)]
async fn memory_obeys_all_laws() {
    for &law in Law::ALL {
        let expected = if law.name().starts_with("log_") && MemoryBroker::new().log().is_none() {
            Outcome::DoesNotApply("the broker has no log".into())
        } else {
            Outcome::Passed
        };
        assert_eq!(run_law(law, Memory::new()).await, expected, "{law}");
    }
}

#[tokio::test]
async fn calls_during_an_outage_fail_and_change_nothing() {
    let broker = MemoryBroker::new();
    broker.publish("orders", "a", "");
    let delivery = broker.fetch(1).await.unwrap().remove(0);
    broker.clone().set_available(false);
    for result in [
        broker.fetch(1).await.map(drop),
        broker.ack(Committed::for_tests(delivery.receipt)).await,
        broker.nack(&delivery.receipt, Duration::ZERO).await,
        broker.extend(&delivery.receipt).await,
        Publisher::publish(&broker, &[&delivery.message]).await.remove(0),
    ] {
        assert_eq!(result.unwrap_err().kind(), ErrorKind::Unavailable);
    }
    assert_eq!((broker.unacknowledged(), broker.events().len()), (1, 1));
}

#[tokio::test]
async fn ids_can_come_from_another_source() {
    let broker = MemoryBroker::new();
    broker.publish_with_headers("orders", Headers::from_iter([("Event", "a")]), "");
    broker.publish("orders", "b", "");
    let fetched = broker.ids(IdSource::header("Event")).fetch(2).await.unwrap();
    assert_eq!(fetched[0].message.original_id, "a");
    assert!(fetched[0].invalid.is_none() && fetched[1].invalid.is_some());
}
