//! Tests of how acks are batched.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use inbox_consumer::{Broker, Committed, Consumer, Fetched, IdSource, MemoryBroker};
use inbox_core::{BoxError, Result, async_trait};
use tokio::time::sleep;

use crate::store::Setup;

/// A broker that notes the size of each batch of acks.
struct Noting(MemoryBroker, Arc<Mutex<Vec<usize>>>);

#[async_trait]
impl Broker for Noting {
    type Receipt = usize;

    async fn fetch(&self, limit: usize) -> Result<Vec<Fetched<usize>>> {
        self.0.fetch(limit).await
    }

    async fn ack(&self, delivery: Committed<usize>) -> Result<()> {
        self.0.ack(delivery).await
    }

    async fn ack_batch(&self, deliveries: Vec<Committed<usize>>) -> Vec<Result<()>> {
        self.1.lock().unwrap().push(deliveries.len());
        join_all(deliveries.into_iter().map(|delivery| self.ack(delivery))).await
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
}

#[tokio::test(start_paused = true)]
async fn acks_wait_for_more_only_while_messages_are_in_stock() {
    for (prefetch, largest_batch) in [(50, 10..=11), (0, 1..=3)] {
        let (setup, sizes) = (Setup::new(), Arc::default());
        setup.publish((0..100).map(|n| n.to_string()));
        let consumer = Consumer::new(Noting(setup.broker, Arc::clone(&sizes)), setup.inbox).prefetch(prefetch);
        let run = consumer.until(sleep(Duration::from_secs(1))).run(async |_, _| {
            sleep(Duration::from_millis(1)).await;
            Ok::<_, BoxError>(())
        });
        run.await.unwrap();
        let sizes = sizes.lock().unwrap();
        assert_eq!(sizes.iter().sum::<usize>(), 100);
        assert!(largest_batch.contains(sizes.iter().max().unwrap()), "{sizes:?}");
    }
}
