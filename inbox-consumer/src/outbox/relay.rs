//! [`Relay`] and its options.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use inbox_core::for_consumers::meter;
use inbox_core::for_consumers::ordered::IdOrder;
use inbox_core::{Inbox, Result, Transactions, Upkeep};
use tracing::Instrument;

use super::publish::Sender;
use crate::broker::none::NoBroker;
use crate::broker::publisher::Publisher;
use crate::consumer::Consumer;
use crate::engine::counts::{ConsumerCounts, LiveCounts};
use crate::engine::options::{GroupKind, YEAR};
use crate::engine::run::{Engine, spawn_abort_on_drop};
use crate::engine::status::LiveStatus;

/// Publishes the messages of an [`Outbox`](crate::Outbox). Create it with [`Outbox::relay`](crate::Outbox::relay).
///
/// | if | then |
/// | --- | --- |
/// | the broker confirms a message | the relay deletes it from the store, and counts it as [processed](ConsumerCounts::processed) |
/// | the broker is unavailable, or a subject's destination is full, missing or silent | the message stays in the store for as long as that lasts, and other subjects continue. This is no attempt |
/// | the broker rejects it for good | it becomes a dead letter, and all other messages continue |
/// | the relay crashes | another one publishes the message after the [lease](Self::lease), perhaps for the second time |
///
/// A message is published only after the previous one with its ordering key is confirmed or a dead letter.
#[must_use = "a relay does nothing until it runs"]
pub struct Relay<P, S> {
    publisher: P,
    pub(crate) consumer: Consumer<NoBroker, S>,
}

impl<P: Publisher, S: Transactions> Relay<P, S> {
    pub(super) fn new(publisher: P, inbox: Inbox<S>, follow_ups: IdOrder) -> Self {
        let mut consumer = Consumer::from_store(inbox)
            .batch(250)
            .concurrency(2)
            .prefetch_bytes(16 << 20);
        consumer.options.group = GroupKind::Outbox(follow_ups);
        // No handler runs, so a message is never to blame if the process crashes.
        consumer.options.counts_crashes = false;
        Self { publisher, consumer }
    }

    /// Stops the relay when `shutdown` completes. It waits for the messages that are on their way, and leaves the others
    /// in the store. By default, the relay never stops.
    pub fn until(mut self, shutdown: impl Future<Output = ()> + Send + 'static) -> Self {
        self.consumer = self.consumer.until(shutdown);
        self
    }

    /// Publishes up to this many messages together. The default is 250.
    pub fn batch(mut self, size: usize) -> Self {
        self.consumer = self.consumer.batch(size);
        self
    }

    /// Works on up to this many batches at the same time. The default is 2.
    ///
    /// The relay takes as many more in advance, and up to five times as many while the broker confirms quickly. It
    /// begins with a few messages, and takes more only while the store answers in time.
    pub fn concurrency(mut self, batches: usize) -> Self {
        self.consumer = self.consumer.concurrency(batches);
        self
    }

    /// Takes no more messages while the payloads of those that it has reach this many bytes. The default is 16 MiB. A larger
    /// message is still published.
    pub fn prefetch_bytes(mut self, bytes: usize) -> Self {
        self.consumer = self.consumer.prefetch_bytes(bytes);
        self
    }

    /// Sets how long other relays wait for the messages of this one if it crashes. The default is 30 s, and the minimum
    /// 1 s. The relay renews its leases while it runs.
    pub fn lease(mut self, lease: Duration) -> Self {
        self.consumer.options.lease = lease.clamp(Duration::from_secs(1), YEAR);
        self
    }

    /// Sets the longest time between two looks of an idle relay, like [`Consumer::poll_interval`]. The default is 500 ms.
    pub fn poll_interval(mut self, interval: Duration) -> Self {
        self.consumer = self.consumer.poll_interval(interval);
        self
    }

    /// Limits the duration of the shutdown. The default is 30 s.
    pub fn shutdown_timeout(mut self, timeout: Duration) -> Self {
        self.consumer = self.consumer.shutdown_timeout(timeout);
        self
    }

    /// Deletes the records of published messages after `retention`, like [`Consumer::retention`]. An id can then be sent
    /// again. By default, the relay deletes no records.
    pub fn retention(mut self, retention: Duration) -> Self
    where
        S: Upkeep,
    {
        self.consumer = self.consumer.retention(retention);
        self
    }

    /// Returns a handle that reads this relay's counts while it runs.
    pub fn counts(&self) -> LiveCounts {
        self.consumer.counts()
    }

    /// Returns a handle that reads this relay's status while it runs.
    pub fn status(&self) -> LiveStatus {
        self.consumer.status()
    }

    /// Runs the relay until its [shutdown](Self::until).
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, no message is lost. Those that were on their way are published again.
    ///
    /// # Errors
    ///
    /// Returns the errors of the store that [end a consumer](Consumer::run). No error of the broker ends a relay.
    pub async fn run(self) -> Result<ConsumerCounts> {
        run(self.consumer.start()?, Box::new(self.publisher)).await
    }
}

fn run(engine: Engine, publisher: Box<dyn Publisher>) -> BoxFuture<'static, Result<ConsumerCounts>> {
    Box::pin(async move {
        let _running = meter::relay(engine.parts.shards[0].inbox.group());
        let sender = Arc::new(Sender::new(Arc::clone(&engine.parts), publisher));
        let reporter = Arc::clone(&sender);
        // In tasks, so that the round trips of the next take do not wait while a batch is encoded.
        let send = move |batch| spawn_abort_on_drop(Box::pin(Arc::clone(&sender).send(batch).in_current_span()));
        tokio::select! {
            biased;
            ended = engine.run(Box::new(send)) => ended,
            never = reporter.report_loop() => match never {},
        }
    })
}

impl<P, S> fmt::Debug for Relay<P, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Relay")
            .field("publisher", &std::any::type_name::<P>())
            .field("consumer", &self.consumer)
            .finish()
    }
}
