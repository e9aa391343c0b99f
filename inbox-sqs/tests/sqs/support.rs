//! [`Running`], a consumer on the endpoint, and the errors that AWS documents.

use std::time::Duration;

use inbox_consumer::{Broker, Consumer, ConsumerCounts, Fetched, LiveCounts, LiveStatus, Publisher};
use inbox_core::{Inbox, MemoryInbox, Message, Result};
use inbox_sqs::{Receipt, Sqs};
use inbox_test_support::Wait;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::endpoint::{Endpoint, Reply, URL};

pub(crate) const WAIT: Wait = Wait::seconds(600).every_millis(10);
pub(crate) const THROTTLED: Reply = Reply::Error(400, "RequestThrottled", "RequestThrottled");
pub(crate) const EXPIRED: Reply = Reply::Error(403, "ExpiredTokenException", "ExpiredToken");
pub(crate) const DENIED: Reply = Reply::Error(403, "AccessDeniedException", "AccessDenied");
pub(crate) const BROKEN: Reply = Reply::Error(500, "InternalFailure", "InternalFailure");
pub(crate) const MISSING: Reply = Reply::Error(400, "QueueDoesNotExist", "AWS.SimpleQueueService.NonExistentQueue");

type Store = MemoryInbox<Vec<String>>;

pub(crate) fn broker(endpoint: &Endpoint) -> Sqs {
    Sqs::new(endpoint.sqs(), URL).unwrap()
}

/// Fetches this many messages.
pub(crate) async fn fetch(broker: &Sqs, count: usize) -> Vec<Fetched<Receipt>> {
    let (deadline, mut all) = (Instant::now() + Duration::from_mins(10), Vec::new());
    while all.len() < count {
        assert!(Instant::now() < deadline, "only {} messages arrived", all.len());
        all.extend(broker.fetch(count - all.len()).await.unwrap());
    }
    all
}

/// A consumer whose effect is to note the id of a message.
pub(crate) struct Running {
    pub(crate) inbox: Inbox<Store>,
    pub(crate) counts: LiveCounts,
    pub(crate) status: LiveStatus,
    stop: oneshot::Sender<()>,
    task: JoinHandle<Result<ConsumerCounts>>,
}

impl Running {
    pub(crate) fn start(broker: Sqs) -> Self {
        Self::with(broker, Duration::ZERO, |consumer| consumer.batch(10))
    }

    /// Each message takes `work`.
    pub(crate) fn with(
        broker: Sqs,
        work: Duration,
        configure: impl FnOnce(Consumer<Sqs, Store>) -> Consumer<Sqs, Store>,
    ) -> Self {
        let inbox = Inbox::new(Store::with_state(Vec::new()), "billing").unwrap();
        let (stop, stopped) = oneshot::channel();
        let consumer =
            configure(Consumer::new(broker, inbox.clone())).until(async { stopped.await.unwrap_or_default() });
        let (counts, status) = (consumer.counts(), consumer.status());
        let task = tokio::spawn(consumer.run(async move |tx, message| {
            if !work.is_zero() {
                sleep(work).await;
            }
            let id = message.original_id.clone();
            tx.apply(move |ids| ids.push(id));
            Result::<()>::Ok(())
        }));
        Self {
            inbox,
            counts,
            status,
            stop,
            task,
        }
    }

    /// Returns the ids of the effects, sorted.
    pub(crate) fn effects(&self) -> Vec<String> {
        let mut ids = self.inbox.store().state(Clone::clone);
        ids.sort();
        ids
    }

    pub(crate) async fn stop(self) -> ConsumerCounts {
        self.stop.send(()).unwrap();
        self.task.await.unwrap().unwrap()
    }

    /// Waits until the consumer has ended by itself.
    pub(crate) async fn error(self) -> inbox_core::Error {
        WAIT.until("the consumer's end", || self.task.is_finished()).await;
        self.task.await.unwrap().unwrap_err()
    }
}

pub(crate) async fn drained(endpoint: &Endpoint) {
    WAIT.until("an empty queue", || endpoint.state().messages.is_empty())
        .await;
}

pub(crate) async fn publish(publisher: &impl Publisher, messages: &[Message]) {
    for result in publisher.publish(&messages.iter().collect::<Vec<_>>()).await {
        result.unwrap();
    }
}
