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
/// | the broker is unavailable, or a subject's destination is full or unresponsive | the message stays in the store until that is resolved, and other subjects continue. This does not count as an attempt |
/// | the message's topic, stream or binding is missing | the message waits in the same way, but the relay stays [ready](crate::Status::is_ready), and backs off to one try a minute |
/// | the broker permanently rejects a message | it becomes a dead letter. Later messages with its ordering key wait until an operator retries or discards it, and all others continue |
/// | the relay crashes | another relay publishes the message when the [lease](Self::lease) expires, possibly as a duplicate |
///
/// A message is published only after the previous one with its ordering key is confirmed.
#[must_use = "a relay does nothing until it runs"]
pub struct Relay<P, S> {
    pub(crate) publisher: P,
    pub(crate) consumer: Consumer<NoBroker, S>,
}

impl<P: Publisher, S: Transactions> Relay<P, S> {
    pub(super) fn new(publisher: P, inbox: Inbox<S>, follow_ups: IdOrder) -> Self {
        let mut consumer = Consumer::from_store(inbox)
            .batch(250)
            .concurrency(2)
            .prefetch_bytes(16 << 20);
        consumer.options.group = GroupKind::Outbox(follow_ups);
        Self { publisher, consumer }
    }

    /// Stops the relay when `shutdown` completes. The relay waits for in-flight messages and leaves the rest in the
    /// store. By default, it never stops.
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
    /// The relay also prefetches messages from the store: one more batch for each concurrent batch, or up to five while
    /// the broker confirms quickly.
    ///
    /// After startup, the relay dequeues only a few messages at a time. It increases that number only while the store
    /// responds promptly.
    pub fn concurrency(mut self, batches: usize) -> Self {
        self.consumer = self.consumer.concurrency(batches);
        self
    }

    /// Stops dequeuing while the payloads that the relay holds total at least this many bytes. The default is 16 MiB. A
    /// single larger message is still published.
    pub fn prefetch_bytes(mut self, bytes: usize) -> Self {
        self.consumer = self.consumer.prefetch_bytes(bytes);
        self
    }

    /// Publishes later messages although a dead letter has their ordering key, like
    /// [`Consumer::dead_letters_release_keys`]. Receivers then see a gap in the key's messages.
    ///
    /// A message with a key then becomes a dead letter if its topic, stream or binding is missing, instead of waiting.
    pub fn dead_letters_release_keys(mut self) -> Self {
        self.consumer = self.consumer.dead_letters_release_keys();
        self
    }

    /// Sets the lease on dequeued messages, which is how long other relays wait before taking them over after a crash.
    /// The default is 30 s, and the minimum is 1 s. A running relay renews its leases.
    pub fn lease(mut self, lease: Duration) -> Self {
        self.consumer.options.lease = lease.clamp(Duration::from_secs(1), YEAR);
        self
    }

    /// Sets the maximum interval at which an idle relay polls the store, like [`Consumer::poll_interval`]. The default
    /// is 500 ms.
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
    /// If you drop the future, no message is lost. In-flight messages are published again.
    ///
    /// # Errors
    ///
    /// Returns the store errors that would also [stop a consumer](Consumer::run). Broker errors never stop a relay.
    pub async fn run(self) -> Result<ConsumerCounts> {
        run(self.consumer.start()?, Box::new(self.publisher)).await
    }
}

fn run(engine: Engine, publisher: Box<dyn Publisher>) -> BoxFuture<'static, Result<ConsumerCounts>> {
    Box::pin(async move {
        let _running = meter::relay(engine.parts.shards[0].inbox.group());
        let sender = Arc::new(Sender::new(Arc::clone(&engine.parts), publisher));
        let reporter = Arc::clone(&sender);
        // Spawn a task per batch, so that encoding a batch does not stall the round trips of the next dequeue.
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
