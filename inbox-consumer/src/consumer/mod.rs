//! [`Consumer`] and its options.

mod assembly;
mod prepared;

use std::fmt;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use inbox_core::store::internal::AnyUpkeep;
use inbox_core::{BoxError, Inbox, Message, Result, Transactions, Upkeep, for_consumers};
use parking_lot::Mutex;

pub use self::prepared::{Prepared, Routed};
use crate::broker::Broker;
use crate::broker::erased::erase;
use crate::broker::none::NoBroker;
use crate::engine::counts::{ConsumerCounts, LiveCounts};
use crate::engine::options::rate::Rate;
use crate::engine::options::{Checkpointing, Comparison, Options, Selector, Sources, YEAR};
use crate::engine::parts::{Parts, ShardStore};
use crate::engine::run::Engine;
use crate::engine::status::LiveStatus;
use crate::engine::store::AnyTx;
use crate::handler::closures::{self, AnyError, Closure};
use crate::handler::erased::{self, Workers};
#[cfg(doc)]
use crate::handler::routes::Routes;
use crate::handler::{BatchHandler, Handler};
use crate::timers::schedule::Schedule;

type EraseUpkeep<S> = fn(&Inbox<S>) -> Inbox<AnyUpkeep>;

/// Fetches messages from a [`Broker`], processes each in a transaction of the store, and acknowledges it after the
/// commit.
///
/// ```
/// use inbox_consumer::{Consumer, MemoryBroker};
/// use inbox_core::{BoxError, Inbox, MemoryInbox};
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> inbox_core::Result<()> {
/// let broker = MemoryBroker::new();
/// broker.publish("orders", "order-17", "250");
/// broker.publish("orders", "order-17", "250"); // the producer sent it twice
///
/// let inbox = Inbox::new(MemoryInbox::with_state(0), "billing")?;
/// let counts = Consumer::new(broker.clone(), inbox.clone())
///     .until(async move { broker.drained().await })
///     .run(async |tx, message| {
///         let cents: u64 = std::str::from_utf8(&message.payload)?.parse()?;
///         tx.apply(move |total| *total += cents);
///         Ok::<_, BoxError>(())
///     })
///     .await?;
/// assert_eq!((counts.processed, counts.duplicates), (1, 1));
/// assert_eq!(inbox.store().state(|total| *total), 250);
/// # Ok(()) }
/// ```
///
/// # What happens to a message
///
/// | if | then |
/// | --- | --- |
/// | the handler succeeds | the consumer commits the handler's effects and the message's record, then acknowledges the message |
/// | the message was already processed | the consumer acknowledges it |
/// | another consumer is processing it | the broker redelivers it after a moment |
/// | the transaction conflicts with another one, or does not get a lock in time | it runs again, and other messages continue meanwhile. This counts as an attempt only after two minutes without success |
/// | the handler fails, panics, or takes too long | the store takes the message over from the broker, and a consumer retries it after a [pause](Self::backoff) |
/// | the handler returns [`Error::retry_after`](inbox_core::Error::retry_after) or [`Error::postpone`](inbox_core::Error::postpone) | the same, but after the time that it names. Postponing is no attempt |
/// | it has no [attempts](Self::attempts) left, or the handler returns [`Error::poison`](inbox_core::Error::poison) | it becomes a dead letter: see [`Inbox::list_pending`], [`Inbox::retry_checked`] and [`Inbox::discard`] |
/// | the broker has delivered it more than twice | it may have crashed its process. The store takes it over and counts its attempts, and it runs alone |
/// | the store is unavailable | the consumer waits and fetches nothing. This counts as an attempt only if it interrupts the same message five times |
/// | the database has lost its commit, or the broker replays it | see [`checkpoints`](Self::checkpoints) |
/// | the tables or the subscription are gone | [`run`](Self::run) returns the error |
///
/// This requires a store that keeps [pending messages](inbox_core::Pending). With any other store, the broker
/// redelivers failed messages after a pause, and they never become dead letters.
///
/// The consumers of a group share the work, and any of them can retry a message that failed in another one. So they
/// must all have **the same handler**, and consumers of different streams need different groups.
///
/// # Logs
///
/// The consumer logs with [`tracing`]. Events about a message are in its [span](Message::span), which contains the id
/// as the producer wrote it. Failed attempts are warnings, and dead letters are errors. These also have the id and the
/// group as fields of their own, because the span has the level `info`.
///
/// With the feature `metrics`, it also reports metrics. The page *Monitoring* of the guide explains them.
#[must_use = "a consumer does nothing until it runs"]
pub struct Consumer<B, S> {
    broker: B,
    /// One per shard.
    pub(crate) inboxes: Vec<Inbox<S>>,
    pub(crate) options: Options,
    pub(crate) schedules: Vec<Schedule>,
    /// Never locked. The mutex makes the consumer `Sync`, although the future need not be.
    pub(crate) shutdown: Mutex<BoxFuture<'static, ()>>,
    /// Set with the retention, because only that requires [`Upkeep`] of the store.
    erase_upkeep: Option<EraseUpkeep<S>>,
    counts: LiveCounts,
    status: LiveStatus,
}

impl<S: Transactions> Consumer<NoBroker, S> {
    /// Creates a consumer without a broker. It processes the messages that were [enqueued](Inbox::enqueue) for the
    /// inbox's group, in the order of the keys that they got there.
    ///
    /// This requires a store that keeps [pending messages](inbox_core::Pending).
    pub fn from_store(inbox: Inbox<S>) -> Self {
        let mut consumer = Self::new(NoBroker, inbox);
        consumer.options.sources = Sources::Store;
        consumer
    }
}

impl<B: Broker, S: Transactions> Consumer<B, S> {
    /// Creates a consumer of `broker` for the inbox's group, with the default options.
    ///
    /// The consumer has its own [attempts](Self::attempts) and [time limit](Self::handler_timeout), and does not use
    /// those of the inbox.
    pub fn new(broker: B, inbox: Inbox<S>) -> Self {
        Self {
            broker,
            inboxes: vec![inbox],
            options: Options::default(),
            schedules: Vec::new(),
            shutdown: Mutex::new(Box::pin(std::future::pending())),
            erase_upkeep: None,
            counts: LiveCounts::default(),
            status: LiveStatus::default(),
        }
    }

    /// Stops the consumer when `shutdown` completes, for example after a signal. By default, the consumer never stops.
    pub fn until(mut self, shutdown: impl Future<Output = ()> + Send + 'static) -> Self {
        *self.shutdown.get_mut() = Box::pin(shutdown);
        self
    }

    /// Processes up to this many messages in one transaction, if [they fit](Transactions::largest_batch). The default is 1.
    ///
    /// The handler still gets one message at a time, unless you call [`run_batches`](Self::run_batches). If it fails for
    /// a message, the others are processed without that message.
    pub fn batch(mut self, size: usize) -> Self {
        self.options.batch = size.max(1);
        self
    }

    /// Runs up to this many transactions at the same time. The default is 1.
    ///
    /// New messages and retries share these workers evenly. Give the pool one more connection than this, so that the
    /// consumer can ask for due retries, or open its next transaction, meanwhile. If the pool is larger, a busy consumer on
    /// PostgreSQL opens up to a third of this number in advance.
    ///
    /// While many transactions conflict, the consumer runs fewer of them at once.
    ///
    /// All handlers run in the consumer's task. To use several processor cores, call
    /// [`run_parallel`](Self::run_parallel).
    pub fn concurrency(mut self, transactions: usize) -> Self {
        self.options.concurrency = transactions.max(1);
        self
    }

    /// Fetches up to this many messages more than the workers can process at the same time. The default is one
    /// [batch](Self::batch), and a commit already fetches the next. While workers are idle because all
    /// [ordering keys](Self::in_order_of) are busy, the default grows to 64 messages per worker. From the store, fast
    /// workers get up to 256 more, or as many as you set here if that is less.
    ///
    /// A larger prefetch needs fewer requests, and lets other [ordering keys](Self::in_order_of) pass a busy one. But
    /// other consumers cannot process these messages, and a crash raises the delivery count of each.
    pub fn prefetch(mut self, messages: usize) -> Self {
        self.options.prefetch = Some(messages);
        self
    }

    /// Fetches nothing while the payloads and headers of the unfinished messages have this many bytes. The default is
    /// 64 MiB. A larger message is still processed.
    ///
    /// Messages from the store have a separate limit of the same size. A [batch](Self::batch) ends at 8 MiB, or at an
    /// eighth of this limit if that is more.
    pub fn prefetch_bytes(mut self, bytes: usize) -> Self {
        self.options.prefetch_bytes = bytes.max(1);
        self
    }

    /// Makes a message a dead letter after this many failed attempts. The default is 10.
    ///
    /// If a message crashes its process, its first two deliveries may not count. Unless its step is leased, it runs alone before
    /// a crash can make it a dead letter, even if that takes further attempts. The attempt that finds the last crash counts,
    /// although it does not run the handler.
    pub fn attempts(mut self, attempts: u32) -> Self {
        let attempts = NonZeroU32::new(attempts).unwrap_or(NonZeroU32::MIN);
        self.options.retry = self.options.retry.with_attempts(attempts);
        self
    }

    /// Sets the pause after a failed attempt. It doubles with each attempt from `first` to `longest`, and random jitter
    /// can make it up to twice as long. The default is 500 ms to 60 s.
    pub fn backoff(mut self, first: Duration, longest: Duration) -> Self {
        self.options.retry = self.options.retry.with_pauses(first, longest);
        self
    }

    /// Cancels a handler that takes longer than this for one call. The default is 60 s.
    pub fn handler_timeout(mut self, timeout: Duration) -> Self {
        self.options.handler_timeout = timeout;
        self
    }

    /// Limits the duration of the shutdown. The default is 30 s.
    ///
    /// Running handlers get nine tenths of this time to finish. After that, the consumer cancels them and returns their
    /// messages to the broker or the store. This does not count as an attempt.
    pub fn shutdown_timeout(mut self, timeout: Duration) -> Self {
        self.options.shutdown_timeout = timeout;
        self
    }

    /// Processes messages with the same key in the order of their delivery.
    ///
    /// If a message fails, later messages with its key wait in the store until it is processed or becomes a dead
    /// letter. Messages with other keys continue. If `key` panics, the message becomes a dead letter.
    ///
    /// Different keys use all [workers](Self::concurrency). With a broker that [keeps its order](Broker::keep_order),
    /// the order also survives crashes and lost deliveries, and several processes can share the subscription. Otherwise,
    /// the consumer [reports](ConsumerCounts::out_of_order) messages that may have been overtaken.
    ///
    /// A message keeps its key while it waits in the store. Before it runs from there, `key` is called again, and the
    /// consumer warns if the result differs.
    ///
    /// This requires a store that keeps [pending messages](inbox_core::Pending).
    pub fn in_order_of(mut self, key: impl Fn(&Message) -> String + Send + Sync + 'static) -> Self {
        self.options.ordering_key = Some(Selector(Arc::new(move |message| Some(key(message)))));
        self
    }

    /// Like [`in_order_of`](Self::in_order_of), with the [key](Message::key) that a Kafka producer or an outbox gave each
    /// message. Messages without a key have no order.
    pub fn in_order_of_keys(mut self) -> Self {
        self.options.ordering_key = Some(Selector(Arc::new(Message::ordering_key)));
        self
    }

    /// Lets a dead letter hold back the later messages with its ordering key, until an operator retries or discards it. Use
    /// this if no message may be left out, as in a ledger. By default, they continue without it.
    ///
    /// This requires a store that [can block keys](inbox_core::Pending::can_block_keys), as all included ones can.
    pub fn dead_letters_block_keys(mut self) -> Self {
        self.options.blocks_keys = true;
        self
    }

    /// Makes a dead letter of a delivery whose id was processed with another payload. By default, it is skipped as a
    /// duplicate, with a warning and the metric `inbox.differing_duplicates`, unless its id is a placeholder such as `null`.
    ///
    /// Records without a [fingerprint](inbox_core::Fingerprint) are not compared. The dead letter keeps
    /// its [`original_id`](Message::original_id) but gets a new [`id`](Message::id), so a retry applies its effect once,
    /// beside that of the first message. To find its record after the first one is purged, each batch costs one more
    /// look at the records. A consumer without this option does not find it, so keep the option while a copy of
    /// such a message can still arrive.
    ///
    /// This requires a store that keeps [pending messages](inbox_core::Pending).
    pub fn compare_payloads(mut self) -> Self {
        self.options.comparison = Comparison::DeadLetter;
        self
    }

    /// Skips duplicates without looking at their payloads, and stores no [fingerprints](inbox_core::Fingerprint). Use this
    /// if the copies of one message differ, for example in the time at which they were sent.
    ///
    /// If the producer then gives one id to two messages, the second is lost without a warning. Of this method and
    /// [`compare_payloads`](Self::compare_payloads), the last call counts.
    pub fn ignore_payloads(mut self) -> Self {
        self.options.comparison = Comparison::Off;
        self
    }

    /// Sets the longest time between two looks of an idle consumer for due messages in the store. The default is 500 ms, and
    /// the minimum 1 ms.
    ///
    /// Messages that this process enqueues wake the consumer. Without a broker, so do those of other processes, if the store
    /// can [listen](inbox_core::Pending::listen). While only its polls find messages, it polls more often.
    /// While other replicas are quicker, or it has no room for a message, it answers the store up to 250 ms later.
    pub fn poll_interval(mut self, interval: Duration) -> Self {
        self.options.poll_interval = interval.clamp(Duration::from_millis(1), YEAR);
        self
    }

    /// Processes each message in one of several inboxes, instead of the one that was passed to [`new`](Self::new). Use
    /// this for the shards of a database, or of a Redis cluster.
    ///
    /// `shard` returns the position of a message's inbox. It must return **the same position for every delivery** of a
    /// message, because the other inboxes do not have its record, and for all messages of an ordering key. If it panics
    /// or there is no such inbox, the message becomes a dead letter in the first inbox. When you move messages to
    /// another inbox, copy their records, and raise the [`shard_version`](Self::shard_version).
    ///
    /// [Enqueue](Inbox::enqueue) messages for a group of their own. Its consumer [without a broker](Self::from_store)
    /// processes them in the shard where they are, and does not call `shard`.
    ///
    /// While one shard is unavailable, the others continue until its messages fill the [prefetch](Self::prefetch).
    /// [`run`](Self::run) returns an error if there are no inboxes.
    pub fn sharded(
        mut self,
        inboxes: Vec<Inbox<S>>,
        shard: impl Fn(&Message) -> usize + Send + Sync + 'static,
    ) -> Self {
        self.inboxes = inboxes;
        self.options.shard = Some(Selector(Arc::new(shard)));
        self
    }

    /// Promises that the function of [`sharded`](Self::sharded) keeps each message in its inbox for as long as this number
    /// stays. Begin with zero, and **raise it whenever a message gets another inbox.**
    ///
    /// After a change, a [checkpoint](Self::checkpoints) skips only what all shards had finished. So a message that a
    /// restored shard has lost is not skipped in its new one. All shards must be available for that first start.
    ///
    /// Without a version, messages may have moved at any start. A restored shard then catches up by itself only while the
    /// others still have their records from the time of its backup. A replay needs all shards, and ends [`run`](Self::run) with
    /// an error if they disagree on a message without a record.
    pub fn shard_version(mut self, version: u32) -> Self {
        self.options.shard_version = Some(version);
        self
    }

    /// Sets what the consumer does with checkpoints. They are on by default, if both the broker and the store have them.
    ///
    /// About once a second, the consumer notes in the store how far the group has got in the broker's log. With that:
    ///
    /// - If the database **loses commits**, in a restore or a failover, the consumer reads the missing messages again, and
    ///   processes them before newer ones. If it cannot, it logs how many they are, and from which time.
    /// - If the broker **replays** finished messages, the consumer skips them, even if their records are purged. See
    ///   [`Inbox::reset_checkpoints`] to process them again on purpose.
    ///
    /// Without the table or a permission for checkpoints, it warns once and works without them.
    pub fn checkpoints(mut self, checkpointing: Checkpointing) -> Self {
        self.options.checkpointing = checkpointing;
        self
    }

    /// Deletes the group's records that are older than `retention`, in the background: at the start, and then at least every
    /// ten minutes. By default, the consumer deletes nothing. A store whose records expire, such as Redis, keeps them at
    /// least this long.
    ///
    /// **Keep records for longer than a message can arrive again.** With [checkpoints](Self::checkpoints), that is a
    /// producer's second copy. Without them, it is also every replay. [`run`](Self::run) returns an error if `retention` is
    /// zero. All consumers of a group can do this at the same time; see [`Inbox::purge_every`].
    pub fn retention(mut self, retention: Duration) -> Self
    where
        S: Upkeep,
    {
        self.options.retention = Some(retention);
        self.erase_upkeep = Some(for_consumers::erase_upkeep);
        self
    }

    /// Begins at most `runs` steps or handlers per `period`, in all processes of the group together. It works like
    /// [`Route::rate_limit`](crate::Route::rate_limit), but messages wait in the consumer, which fetches no more meanwhile.
    pub const fn rate_limit(mut self, runs: u32, period: Duration) -> Self {
        self.options.rate = Some(Rate { runs, period });
        self
    }

    /// Adds a recurring message. The handler gets it with the schedule's name as its subject, and with a
    /// [due time](Message::due_at). With routes, call [`Routes::schedule`] instead.
    ///
    /// This requires a store that [has timers](inbox_core::Pending::can_replace). With shards, one of them keeps the schedule:
    /// the one that was first in the list when the group began to have schedules.
    pub fn schedule(mut self, schedule: Schedule) -> Self {
        self.schedules.push(schedule);
        self
    }

    /// Returns a handle that reads this consumer's counts while it runs.
    pub fn counts(&self) -> LiveCounts {
        self.counts.clone()
    }

    /// Returns a handle that reads this consumer's [status](crate::Status) while it runs, for readiness and liveness probes.
    pub fn status(&self) -> LiveStatus {
        self.status.clone()
    }

    /// Runs the consumer until its [shutdown](Self::until).
    ///
    /// `handler` is an async closure `async |tx, message| { .. }` that writes its effects through the open transaction
    /// `tx`. It must not commit or roll back. The closure is cloned for each attempt, so everything that it captures
    /// must be `Clone`; references are. If the compiler says "type annotations needed" or "is not a future", write `async`
    /// before the closure's arguments.
    ///
    /// Requires a tokio runtime with time enabled.
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, no message is lost, but the broker redelivers unfinished messages only after their
    /// deadline. Use [`until`](Self::until) to return them immediately.
    ///
    /// # Errors
    ///
    /// Until the store and the broker have worked, returns their errors that are not
    /// [retryable](inbox_core::Error::is_retryable). After that, every failure is an outage that the consumer waits out,
    /// unless the server answers that the tables ([`Schema`](inbox_core::ErrorKind::Schema)) or the subscription
    /// ([`Broker`](inbox_core::ErrorKind::Broker)) are gone or unsuitable.
    ///
    /// Returns [`InvalidInput`](inbox_core::ErrorKind::InvalidInput) if the group is that of an [`Outbox`](crate::Outbox), and
    /// [`Store`](inbox_core::ErrorKind::Store) after lost commits with [`Checkpointing::StopAtLoss`].
    pub async fn run<H, E>(self, handler: H) -> Result<ConsumerCounts>
    where
        H: AsyncFnOnce(&mut S::Tx, &Message) -> Result<(), E> + Clone,
        E: Into<BoxError> + 'static,
    {
        let handler = async |tx: &mut AnyTx, messages: &[&Message]| {
            handler.clone()(tx.get(), messages[0]).await.map_err(AnyError::new)
        };
        let application = Closure {
            handler,
            messages_per_call: 1,
        };
        closures::run(self.start()?, &application).await
    }

    /// Runs the consumer like [`run`](Self::run), with a handler `async |tx, messages| { .. }` that gets all new messages
    /// of a [batch](Self::batch). It can write their effects in one statement, which is much faster.
    ///
    /// If the handler knows which messages failed, it returns [`FailedAt`](inbox_core::FailedAt), and the others run
    /// again without them. After any other error, the consumer halves the batch until it has found the cause.
    ///
    /// ```
    /// # use inbox_consumer::{Consumer, MemoryBroker};
    /// # use inbox_core::{FailedAt, Inbox, MemoryInbox};
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> inbox_core::Result<()> {
    /// # let (broker, inbox) = (MemoryBroker::new(), Inbox::new(MemoryInbox::with_state(0), "billing")?);
    /// # broker.publish("orders", "order-17", "250");
    /// # let drained = broker.clone();
    /// Consumer::new(broker, inbox)
    /// #   .until(async move { drained.drained().await })
    ///     .batch(250)
    ///     .run_batches(async |tx, messages| {
    ///         let mut sum = 0;
    ///         for (position, message) in messages.iter().enumerate() {
    ///             let cents = String::from_utf8_lossy(&message.payload).parse::<u64>();
    ///             sum += cents.map_err(|error| FailedAt::new([position], error))?;
    ///         }
    ///         tx.apply(move |total| *total += sum);
    ///         Ok::<_, FailedAt>(())
    ///     })
    ///     .await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`run`](Self::run), and is as cancel safe.
    pub async fn run_batches<H, E>(self, handler: H) -> Result<ConsumerCounts>
    where
        H: AsyncFnOnce(&mut S::Tx, &[&Message]) -> Result<(), E> + Clone,
        E: Into<BoxError> + 'static,
    {
        let handler = async |tx: &mut AnyTx, messages: &[&Message]| {
            handler.clone()(tx.get(), messages).await.map_err(AnyError::new)
        };
        let application = Closure {
            handler,
            messages_per_call: usize::MAX,
        };
        closures::run(self.start()?, &application).await
    }

    /// Runs the consumer like [`run`](Self::run), but each [transaction](Self::concurrency) in a task of its own. On a
    /// multi-threaded runtime, handlers then use all processor cores. The handler can be [`Routes`], the result of
    /// [`handler_fn`](crate::handler_fn), or a [`Handler`] of your own.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`run`](Self::run), and is as cancel safe. A mistake in [`Routes`] is
    /// [`InvalidInput`](inbox_core::ErrorKind::InvalidInput).
    pub async fn run_parallel(self, handler: impl Handler<S::Tx>) -> Result<ConsumerCounts> {
        let engine = self.start_for(&handler)?;
        erased::run(engine, erased::single(Arc::new(handler)), Workers::Spawned).await
    }

    /// Combines [`run_batches`](Self::run_batches) and [`run_parallel`](Self::run_parallel).
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`run`](Self::run), and is as cancel safe.
    pub async fn run_batches_parallel(self, handler: impl BatchHandler<S::Tx>) -> Result<ConsumerCounts> {
        erased::run(self.start()?, erased::batches(handler), Workers::Spawned).await
    }

    pub(crate) fn start_for(mut self, handler: &impl Handler<S::Tx>) -> Result<Engine> {
        let plan = handler.route_plan()?;
        if let Some(inbox) = self.inboxes.first() {
            plan.group.set(inbox.group());
        }
        plan.apply_to(&mut self.options, &mut self.schedules);
        self.start()
    }

    pub(crate) fn start(self) -> Result<Engine> {
        let mut stores = Vec::new();
        for inbox in &self.inboxes {
            stores.push(ShardStore {
                inbox: for_consumers::erase(inbox),
                upkeep: self.erase_upkeep.map(|erase| erase(inbox)),
            });
        }
        let parts = Parts::new(erase(self.broker), stores, self.options, self.counts, self.status)?;
        assembly::engine(parts, self.schedules, self.shutdown.into_inner())
    }
}

impl<B, S> fmt::Debug for Consumer<B, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consumer")
            .field("broker", &std::any::type_name::<B>())
            .field("inboxes", &self.inboxes)
            .field("options", &self.options)
            .field("schedules", &self.schedules)
            .finish_non_exhaustive()
    }
}
