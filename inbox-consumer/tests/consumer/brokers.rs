//! Tests of what the consumer expects from other brokers.

use std::sync::atomic::Ordering;
use std::time::Duration;

use inbox_consumer::{Broker, Committed, Consumer, DeliveryOrder, Fetched, IdSource, MemoryBroker};
use inbox_core::{Error, ErrorKind, Result, async_trait};
use tokio::time::sleep;

use crate::order::key;
use crate::store::{Setup, Store, handle};

const SECOND: Duration = Duration::from_secs(1);

/// Marks a broker whose fetches fail.
const UNREACHABLE: Duration = Duration::from_secs(7);

/// A broker that needs a second to confirm an ack, and takes the message at position 99 back.
pub(crate) struct Other(MemoryBroker, DeliveryOrder);

#[async_trait]
impl Broker for Other {
    type Receipt = usize;

    async fn fetch(&self, limit: usize) -> Result<Vec<Fetched<usize>>> {
        if self.0.ack_deadline() == Some(UNREACHABLE) {
            return Err(Error::new(ErrorKind::Unavailable, "test failure"));
        }
        self.0.fetch(limit).await
    }

    async fn ack(&self, delivery: Committed<usize>) -> Result<()> {
        sleep(SECOND).await;
        self.0.ack(delivery).await
    }

    async fn nack(&self, delivery: &usize, delay: Duration) -> Result<()> {
        self.0.nack(delivery, delay).await
    }

    async fn extend(&self, delivery: &usize) -> Result<()> {
        self.0.extend(delivery).await
    }

    fn ack_deadline(&self) -> Option<Duration> {
        self.0.ack_deadline()
    }

    fn id_source(&self) -> Option<IdSource> {
        self.0.id_source()
    }

    fn keep_order(&self) -> DeliveryOrder {
        self.1.clone()
    }

    fn source(&self) -> Option<String> {
        Some(format!("queue with {:?} order", self.1))
    }

    fn is_current(&self, delivery: &usize) -> bool {
        *delivery != 99
    }
}

pub(crate) fn consumer(setup: &Setup, order: DeliveryOrder, seconds: u32) -> Consumer<Other, Store> {
    Consumer::new(Other(setup.broker.clone(), order), setup.inbox.clone()).until(sleep(seconds * SECOND))
}

#[tokio::test(start_paused = true)]
async fn workers_do_not_wait_for_acks_and_skip_revoked_deliveries() {
    let setup = Setup::new();
    setup.publish((0..200).map(|n| n.to_string()));
    let counts = consumer(&setup, DeliveryOrder::Unknown, 1).run(handle).await.unwrap();
    assert_eq!((counts.processed, setup.broker.unacknowledged()), (199, 1));
    assert!(!setup.store().effects().contains(&"99".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn overtaken_redelivery_is_reported() {
    let setup = Setup::new();
    setup.publish(["a 0", "a 1"]);
    let _lost = setup.broker.fetch(1).await.unwrap();
    let counts = consumer(&setup, DeliveryOrder::Unknown, 60)
        .in_order_of(key)
        .run(handle)
        .await
        .unwrap();
    assert_eq!(setup.store().effects(), ["a 1", "a 0"]);
    assert_eq!(counts.out_of_order, 1);
}

#[tokio::test(start_paused = true)]
async fn second_consumer_stands_by_until_the_first_one_stops() {
    let setup = Setup::new();
    let run = async |after: u32, seconds| {
        sleep(after * SECOND).await;
        consumer(&setup, shared(), seconds)
            .in_order_of(key)
            .run(handle)
            .await
            .unwrap()
            .processed
    };
    let publish = async {
        for n in 0..10 {
            setup.publish([format!("a {n}")]);
            sleep(10 * SECOND).await;
        }
    };
    assert_eq!(tokio::join!(run(0, 55), run(1, 100), publish), (6, 4, ()));
}

#[tokio::test(start_paused = true)]
async fn consumer_that_cannot_reach_the_broker_makes_way() {
    let setup = Setup::new();
    setup.publish(["a 0"]);
    let cut_off = Setup {
        broker: MemoryBroker::with_ack_deadline(UNREACHABLE),
        ..setup.clone()
    };
    let healthy = async {
        sleep(SECOND).await;
        consumer(&setup, shared(), 30).in_order_of(key).run(handle).await
    };
    tokio::try_join!(consumer(&cut_off, shared(), 60).in_order_of(key).run(handle), healthy).unwrap();
    assert_eq!(setup.store().effects(), ["a 0"]);
}

#[tokio::test(start_paused = true)]
async fn consumer_that_can_never_become_active_stops() {
    let store = Store::new();
    store.denies_leases.store(true, Ordering::Relaxed);
    let result = consumer(&Setup::with(store), shared(), 60)
        .in_order_of(key)
        .run(handle)
        .await;
    assert_eq!(result.unwrap_err().kind(), ErrorKind::Denied);
}

fn shared() -> DeliveryOrder {
    DeliveryOrder::KeptForOneClient {
        subscription: "orders".into(),
    }
}
