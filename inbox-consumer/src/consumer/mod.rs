//! [`Consumer`] and its options.

mod assembly;
mod drain;
mod prepared;

use std::fmt;
use std::hash::BuildHasher;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use foldhash::quality::FixedState;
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
use crate::engine::options::{
    Adopted, Checkpointing, Comparison, HandlerInput, Options, Selector, Sources, Until, YEAR,
};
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
/// | another consumer is processing it | the broker redelivers it shortly |
/// | the transaction conflicts with another one, or times out waiting for a lock | the transaction is retried while other messages continue. This counts as an attempt only after two minutes without success |
/// | the handler fails, panics or times out | the message moves from the broker to the store, and is retried with [backoff](Self::backoff) |
/// | the handler returns [`Error::retry_after`](inbox_core::Error::retry_after) or [`Error::postpone`](inbox_core::Error::postpone) | the message moves to the store, and is retried after the given delay. Postponing does not count as an attempt |
/// | no [route](Routes) matches it | it moves to the store, and waits for an instance that has one |
/// | it has no [attempts](Self::attempts) left, or the handler returns [`Error::poison`](inbox_core::Error::poison) | it becomes a dead letter: see [`Inbox::list_pending`], [`Inbox::retry_checked`] and [`Inbox::discard`] |
/// | the broker has delivered it more than twice | the message may have crashed a process. It moves to the store, which counts its attempts, and then runs with no other message in progress |
/// | the store is unavailable | the consumer waits and fetches nothing. This counts as an attempt only if it interrupts the same message five times |
/// | the database has lost its commit, or the broker replays it | see [`checkpoints`](Self::checkpoints) |
/// | the tables or the subscription are gone | [`run`](Self::run) returns the error |
///
/// This requires a store that keeps [pending messages](inbox_core::Pending). With any other store, the broker
/// redelivers failed messages after a delay, and they never become dead letters.
///
/// A group's consumers share the work, and any of them can retry a message that failed in another. They must therefore
/// all run **the same handler**, and consumers of different streams need different groups.
///
/// # Logs
///
/// The consumer logs with [`tracing`]. Events about a message are emitted in its [span](Message::span), which contains
/// the id as the producer wrote it. Failed attempts are logged as warnings, and dead letters as errors. Both repeat the
/// id and group as event fields, because the span is at `info` level and may be filtered out.
///
/// With the `metrics` feature, the consumer also reports metrics. See *Monitoring* in the guide.
#[must_use = "a consumer does nothing until it runs"]
pub struct Consumer<B, S> {
    pub(crate) broker: B,
    /// One per shard.
    pub(crate) inboxes: Vec<Inbox<S>>,
    pub(crate) options: Options,
    pub(crate) schedules: Vec<Schedule>,
    /// Completes when the consumer should stop. The mutex is never locked. It only makes `Consumer` `Sync` without
    /// requiring a `Sync` future.
    pub(crate) shutdown: Mutex<BoxFuture<'static, ()>>,
    /// Converts an inbox into the type-erased handle that deletes old records. `retention` stores this function, so
    /// that only that method needs the `S: Upkeep` bound.
    erase_upkeep: Option<EraseUpkeep<S>>,
    counts: LiveCounts,
    status: LiveStatus,
}

impl<S: Transactions> Consumer<NoBroker, S> {
    /// Creates a consumer without a broker. It processes the messages that were [enqueued](Inbox::enqueue) for the
    /// inbox's group, using the ordering keys that they were enqueued with.
    ///
    /// This requires a store that keeps [pending messages](inbox_core::Pending).
    pub fn from_store(inbox: Inbox<S>) -> Self {
        let mut consumer = Self::new(NoBroker, inbox);
        consumer.options.sources = Sources::Store;
        consumer
    }

    /// Runs the jobs, timers and schedules that are due, and then stops. Use this for a worker that cron or a serverless
    /// platform launches.
    ///
    /// ```
    /// use std::time::Duration;
    /// use inbox_consumer::Consumer;
    /// use inbox_core::{BoxError, Inbox, MemoryInbox, NewMessage, Transactions};
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> inbox_core::Result<()> {
    /// let jobs = Inbox::new(MemoryInbox::new(), "jobs")?;
    /// let mut tx = jobs.store().begin().await?;
    /// jobs.enqueue(&mut tx, NewMessage::new("today", "")?).await?;
    /// jobs.enqueue(&mut tx, NewMessage::new("tomorrow", "")?.delay(Duration::from_secs(24 * 3600))).await?;
    /// jobs.store().commit(tx).await?;
    ///
    /// let worker = Consumer::from_store(jobs).until_drained();
    /// let counts = worker.run(async |_, _| Ok::<_, BoxError>(())).await?;
    /// assert_eq!(counts.processed, 1);
    /// # Ok(()) }
    /// ```
    ///
    /// The consumer also runs jobs that become due while it works, such as those that its handlers create. It fires
    /// timers at startup and whenever no job is due, and enqueues the runs of its schedules only at startup. It does not
    /// wait for:
    ///
    /// - delayed jobs, retries and later timers, or the jobs behind them or behind a dead letter with their key;
    /// - jobs that another consumer has dequeued or that match no route, and timers while another consumer fires them;
    /// - a pause, a hold, or a rate limit whose next run is more than about a second away.
    ///
    /// It does wait through an outage of the store. To set a deadline or stop on a signal, also call
    /// [`until`](Self::until). The run fails if it is stopped during an outage, or if a permanent error keeps a timer
    /// or schedule from running.
    pub const fn until_drained(mut self) -> Self {
        self.options.until = Until::Drained;
        self
    }
}

impl<B: Broker, S: Transactions> Consumer<B, S> {
    /// Creates a consumer of `broker` for the inbox's group, with the default options.
    ///
    /// The consumer uses its own [attempts](Self::attempts) and [handler timeout](Self::handler_timeout), and ignores
    /// the inbox's settings for these.
    ///
    /// Messages with the same Kafka topic and key, or in the same group of an SQS FIFO queue, run [in
    /// order](Self::in_order_of) if the store keeps [pending messages](inbox_core::Pending). See
    /// [`unordered`](Self::unordered) to turn that off.
    pub fn new(broker: B, inbox: Inbox<S>) -> Self {
        let key_scope = broker.key_scope().filter(|_| inbox.store().pending().is_some());
        let mut options = Options::ordered_within(key_scope);
        options.comparison = Comparison::within(broker.topic_set());
        Self {
            broker,
            inboxes: vec![inbox],
            options,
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

    /// Processes up to `size` messages per transaction, within the store's [batch limit](Transactions::largest_batch).
    /// The default is 1.
    ///
    /// The handler still receives one message at a time, unless you call [`run_batches`](Self::run_batches). If it
    /// fails for one message, the rest of the batch is processed without that message.
    ///
    /// If any route has a [step](crate::Routes::on_prepared), messages from the store, such as jobs and retries, run
    /// one per transaction, because one slow step would delay the whole batch.
    ///
    /// The messages in a batch share `now()`, temporary tables, advisory locks and deferred constraints. On PostgreSQL,
    /// the store resets the role and `SET LOCAL` settings between handlers. On your own connection pool, behind a
    /// pooler or with deferred triggers, each message gets its own transaction unless the store's builder has
    /// `reset_between_handlers` or `share_settings_between_handlers`. [`TestKit`](crate::TestKit) does not batch.
    pub fn batch(mut self, size: usize) -> Self {
        self.options.batch = size.max(1);
        self
    }

    /// Runs up to this many transactions concurrently. The default is 1.
    ///
    /// Messages from the broker and messages from the store share the workers evenly. Retries and enqueued messages
    /// both come from the store, so a retry can wait behind a backlog of enqueued messages.
    ///
    /// Make the connection pool one larger than this number, so that the consumer can poll for due retries or open its
    /// next transaction while all workers are busy.
    ///
    /// The consumer lowers its concurrency while many transactions conflict.
    ///
    /// All handlers run in the consumer's task. To use several CPU cores, call [`run_parallel`](Self::run_parallel).
    pub fn concurrency(mut self, transactions: usize) -> Self {
        self.options.concurrency = transactions.max(1);
        self
    }

    /// Runs at most this many jobs of one tenant at once in this process. A tenant is a job's
    /// [fairness key](inbox_core::NewMessage::fairness_key). 0 counts as 1.
    ///
    /// By default, a tenant that is alone uses every worker, and another tenant's job then waits until one is free. A
    /// limit below [`concurrency`](Self::concurrency) keeps workers free. Jobs without a tenant are never limited. With
    /// [`batch`](Self::batch), every job of a running batch counts. Excess jobs wait in the store.
    pub fn tenant_concurrency(mut self, jobs: usize) -> Self {
        self.options.tenant_concurrency = Some(jobs.max(1));
        self
    }

    /// Replaces the random choice of the tenant that goes first, so that a simulation can repeat a run.
    #[doc(hidden)]
    pub fn seed(mut self, seed: u64) -> Self {
        // Tenants are ordered by their hashes, so small seeds would all select the same one.
        self.options.seed = Some(FixedState::default().hash_one(seed));
        self
    }

    /// Sets how many messages to fetch beyond what the workers can process concurrently.
    ///
    /// If you do not call this method, the prefetch adapts:
    ///
    /// - It is normally one [batch](Self::batch). The next fetch also starts while the current batch commits.
    /// - If workers are idle because all fetched messages wait behind busy [ordering keys](Self::in_order_of), it grows
    ///   to 64 messages per worker.
    ///
    /// If the handlers are fast, the consumer also loads up to 256 extra messages that are due in the store, such as
    /// retries. A lower number here limits those too.
    ///
    /// A larger prefetch needs fewer requests, and lets other [ordering keys](Self::in_order_of) overtake a busy one.
    /// However, other consumers cannot process prefetched messages, and a crash raises the delivery count of all of
    /// them.
    pub fn prefetch(mut self, messages: usize) -> Self {
        self.options.prefetch = Some(messages);
        self
    }

    /// Limits the total size of the payloads and headers of messages that are fetched but not finished. The default is
    /// 64 MiB.
    ///
    /// Fetching pauses once seven eighths of the limit are in use. A single message that exceeds the limit is still
    /// processed.
    ///
    /// Messages that are loaded from the store, such as retries, have a separate limit of the same size. A
    /// [batch](Self::batch) is limited to 8 MiB or an eighth of `bytes`, whichever is larger.
    pub fn prefetch_bytes(mut self, bytes: usize) -> Self {
        self.options.prefetch_bytes = bytes.max(1);
        self
    }

    /// Makes a message a dead letter after this many failed attempts.
    ///
    /// By default, a message gets 10 attempts within minutes, and then 15 *slow attempts* within 11 to 23 hours. Their
    /// delays double from two minutes to an hour, plus up to 100% of jitter, and ignore
    /// [`Error::retry_after`](inbox_core::Error::retry_after). There are no slow attempts if you set the attempts or
    /// the [backoff](Self::backoff), here or on the message's route, or if the message has an ordering key that its
    /// dead letter would [release](Self::dead_letters_release_keys). Nor does a message get any that keeps
    /// crashing its process.
    ///
    /// A crash of the process counts as an attempt only for a message that had started and that was involved in a crash
    /// before. A crash does not show which message caused it, so the message runs alone before a crash can make it a
    /// dead letter, even if that takes extra attempts. A step with a [lease](Prepared::leased) never starts more often
    /// than this.
    pub fn attempts(mut self, attempts: u32) -> Self {
        let attempts = NonZeroU32::new(attempts).unwrap_or(NonZeroU32::MIN);
        self.options.retry = self.options.retry.with_attempts(attempts);
        self
    }

    /// Lets this consumer share its group with consumers of other [sources](Broker::source), such as another queue,
    /// topic or subscription. Call this on each of them.
    ///
    /// A group processes each message id once. **If an event reaches two of the sources, only one consumer processes
    /// it**, and the other acks a duplicate. By default, a consumer therefore fails to start while a consumer of
    /// another source runs on its inbox or a clone. If each must process the event, use [`Inbox::for_group`] instead.
    ///
    /// If the broker does not [name its source](Broker::source), the consumer then cannot check whether its id source
    /// has changed, and logs `id_source_unchecked`.
    pub const fn share_group(mut self) -> Self {
        self.options.shares_group = true;
        self
    }

    /// Also runs the stored messages, such as retries, that came from another broker source.
    ///
    /// A stored message normally waits for a consumer of its [source](inbox_core::PendingMessage::source), because
    /// another consumer's handler was not written for it. Call this after you have renamed or removed a queue, stream
    /// or topic, with the name that `inbox show` or the `source_not_consumed` warning gives. You can call it several
    /// times.
    pub fn adopt_source(mut self, source: impl Into<String>) -> Self {
        if let Adopted::Sources(sources) = &mut self.options.adopted {
            sources.push(source.into());
        }
        self
    }

    /// Runs the stored messages of every source. Only for this project's tools.
    #[doc(hidden)]
    pub fn adopt_all_sources(mut self) -> Self {
        self.options.adopted = Adopted::All;
        self
    }

    /// Sets the exponential backoff between attempts. The delay doubles from `first` up to `longest`, and jitter adds
    /// up to 100%. The default is 500 ms to 60 s.
    ///
    /// This turns the [slow attempts](Self::attempts) off, so a message gets 10 attempts unless you set more.
    pub fn backoff(mut self, first: Duration, longest: Duration) -> Self {
        self.options.retry = self.options.retry.with_pauses(first, longest);
        self
    }

    /// Sets the timeout for one handler call, after which the handler is cancelled. The default is 60 s.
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
    /// If a message fails, later messages with its key wait in the store until it succeeds. They also wait behind a
    /// [dead letter](Self::dead_letters_release_keys), until an operator retries or discards it. Messages with other
    /// keys continue. If `key` panics, the message becomes a dead letter. So does a [tombstone](Message::is_tombstone)
    /// for which `key` returns an empty key or a placeholder such as "null", because it needs the payload, unless the
    /// routes [ignore](Routes::ignore) that tombstone.
    ///
    /// Different keys run concurrently on all [workers](Self::concurrency). If the broker [preserves
    /// order](Broker::keep_order), ordering also survives crashes and lost deliveries, and several processes can share
    /// the subscription. Otherwise, the consumer [reports](ConsumerCounts::out_of_order) messages that may have been
    /// overtaken.
    ///
    /// A message keeps its key while it waits in the store. Before running a stored message, the consumer calls `key`
    /// again and warns if the result has changed.
    ///
    /// This requires a store that keeps [pending messages](inbox_core::Pending).
    pub fn in_order_of(mut self, key: impl Fn(&Message) -> String + Send + Sync + 'static) -> Self {
        self.options.order_by_own(Selector(Arc::new(key)));
        self
    }

    /// Like [`in_order_of`](Self::in_order_of), with the [key](Message::key) that a producer or an outbox gave each
    /// message. Messages without a key have no order.
    ///
    /// Use this on JetStream and RabbitMQ, which are unordered by default. On Kafka, it orders equal keys across topics
    /// too, whereas the default keeps topics independent.
    pub fn in_order_of_keys(mut self) -> Self {
        self.options.order_by(Some(Selector(Arc::new(Message::ordering_key))));
        self
    }

    /// Gives the broker's messages no ordering key, so that messages with the same Kafka key or SQS message group run
    /// concurrently and overtake each other's retries. Use this if your producers set keys only to spread the load.
    ///
    /// This replaces an earlier call of [`in_order_of`](Self::in_order_of). The keys of [routes](Routes::in_order_of)
    /// and of enqueued messages still apply. For a single route, call [`Route::unordered`](crate::Route::unordered).
    pub fn unordered(mut self) -> Self {
        self.options.order_by(None);
        self
    }

    /// Lets later messages overtake a dead letter with their ordering key. Use this if the keys only limit concurrency.
    /// Dead letters that already block their key keep blocking it.
    ///
    /// By default, the key waits until an operator retries or discards the dead letter. These do not block:
    ///
    /// - a run of a [schedule](Self::schedule), or a [requested run](Inbox::request_run);
    /// - a message that reused the id of a different message, a tombstone whose key is unknown, or a replayed message
    ///   [in doubt](Checkpointing::On) that later messages have overtaken, unless an operator retries it and it fails
    ///   again.
    pub fn dead_letters_release_keys(mut self) -> Self {
        self.options.blocks_keys = false;
        self
    }

    /// Skips duplicates without comparing them, and stores no [fingerprints](inbox_core::Fingerprint). Use this if
    /// duplicates of a message can differ, for example in a send timestamp. If the producer then reuses an id for a
    /// different message, that message is lost without a warning.
    ///
    /// By default, a delivery becomes a dead letter if its id is recorded with a different payload. Within one stream,
    /// queue or [set of topics](Broker::topic_set), the same goes for a different subject, and for a different value in
    /// a header that a [`Route`](crate::Route) matches on, such as a CloudEvent's type. The dead letter keeps its
    /// [`original_id`](Message::original_id) but gets a new [`id`](Message::id), and does not block its ordering key.
    /// Retrying it applies its effect in addition to the first message's, so an operator must
    /// [confirm](inbox_core::Selection::effects_checked) the retry. If the store keeps no
    /// [pending messages](inbox_core::Pending), the delivery is nacked instead.
    ///
    /// If the routes that recorded a message matched on headers, only routes that match on those header names compare
    /// its subject and headers.
    ///
    /// Records without a hash are not compared. Nor are an outbox's [follow-ups](crate::Outbox::follow_up_as), if this
    /// consumer reads the id that the outbox gave them, rather than another header or a payload field.
    pub fn ignore_payloads(mut self) -> Self {
        self.options.comparison = Comparison::Off;
        self
    }

    /// Sets the maximum interval at which an idle consumer polls the store for due messages. The default is 500 ms, and
    /// the minimum is 1 ms.
    ///
    /// The consumer often finds a message sooner:
    ///
    /// - A message that this process enqueues wakes the consumer.
    /// - A message that another process enqueues wakes a consumer without a broker, if the store supports
    ///   [notifications](inbox_core::Pending::listen). The consumer waits up to 250 ms before it reacts if it is busy,
    ///   or if other instances keep getting the messages first.
    /// - While messages keep arriving without a notification, the consumer polls more often.
    pub fn poll_interval(mut self, interval: Duration) -> Self {
        self.options.poll_interval = interval.clamp(Duration::from_millis(1), YEAR);
        self
    }

    /// Distributes messages across several inboxes, which replace the one passed to [`new`](Self::new). Use this for a
    /// sharded database or a Redis cluster.
    ///
    /// `shard` returns the index of a message's inbox:
    ///
    /// - It must return **the same index for every delivery** of a message, because only that inbox has the message's
    ///   record.
    /// - It must return the same index for all messages with the same ordering key, which by default includes a Kafka
    ///   key. Otherwise, they can overtake each other's retries.
    /// - If it panics or the index is out of range, the message becomes a dead letter in the first inbox.
    ///
    /// When you move messages to another inbox, copy their records and increase the
    /// [`shard_version`](Self::shard_version).
    ///
    /// Use a separate group for [enqueued](Inbox::enqueue) messages. That group's [store-only
    /// consumer](Self::from_store) processes each message in the shard where it was enqueued, without calling `shard`.
    ///
    /// While one shard is unavailable, its messages wait in memory. The other shards continue until the waiting
    /// messages fill the [prefetch](Self::prefetch).
    ///
    /// [`run`](Self::run) returns an error if `inboxes` is empty.
    pub fn sharded(
        mut self,
        inboxes: Vec<Inbox<S>>,
        shard: impl Fn(&Message) -> usize + Send + Sync + 'static,
    ) -> Self {
        self.inboxes = inboxes;
        self.options.shard = Some(Selector(Arc::new(shard)));
        self
    }

    /// Declares the version of the shard function passed to [`sharded`](Self::sharded). You promise that no message
    /// changes shards while the version stays the same. Start at zero, and **increase it whenever any message maps to a
    /// different inbox.**
    ///
    /// Each shard keeps a [checkpoint](Self::checkpoints) of the finished messages, which are skipped if the broker
    /// replays them. Suppose that shard A loses a message in a restore, and the message then moves to shard B. B must
    /// not skip it. After a version change, the consumer therefore skips only messages that every shard lists as
    /// finished. All shards must be available for the first start with a new version.
    ///
    /// Without a version, the consumer assumes that messages may have moved at any start. This has costs:
    ///
    /// - A restored shard recovers automatically only if the other shards have not yet purged their records from the
    ///   time of its backup.
    /// - Skipping a replay needs all shards to be available.
    /// - [`run`](Self::run) returns an error if a replayed message has no record, and the shards disagree on whether it
    ///   is finished.
    pub fn shard_version(mut self, version: u32) -> Self {
        self.options.shard_version = Some(version);
        self
    }

    /// Sets how the consumer uses checkpoints. They are on by default if both the broker and the store support them.
    ///
    /// About once a second, the consumer saves the group's progress through the broker's log in the store. This
    /// protects against two failures:
    ///
    /// - If the database **loses commits** in a restore or failover, the consumer rereads the missing messages and
    ///   processes them before newer ones. If it cannot, it logs how many are missing and when they date from.
    /// - If the broker **replays** finished messages, the consumer skips them, even if their records have been purged.
    ///   See [`Inbox::reset_checkpoints`] to reprocess them on purpose.
    /// - If the consumer **cannot tell** whether a message was processed, it keeps the message as a dead letter.
    ///
    /// If the checkpoints table is missing or inaccessible, the consumer warns once and runs without checkpoints.
    pub fn checkpoints(mut self, checkpointing: Checkpointing) -> Self {
        self.options.checkpointing = checkpointing;
        self
    }

    /// Deletes the group's records once they are older than `retention`. By default, the consumer deletes nothing.
    ///
    /// The purge runs in the background, at startup and then at least every ten minutes. On Redis, `retention`
    /// becomes the records' TTL instead, but the TTL is never below the store builder's retention, or seven days if
    /// the builder has none.
    ///
    /// **Keep records for longer than a duplicate can take to arrive.** Allow for a producer that publishes a message
    /// again. Also allow for a broker that replays old messages, unless you use [checkpoints](Self::checkpoints), which
    /// skip a replay without needing its records.
    ///
    /// [`run`](Self::run) returns an error if `retention` is zero. All consumers of a group can purge concurrently; see
    /// [`Inbox::purge_every`].
    pub fn retention(mut self, retention: Duration) -> Self
    where
        S: Upkeep,
    {
        self.options.retention = Some(retention);
        self.erase_upkeep = Some(for_consumers::erase_upkeep);
        self
    }

    /// Starts at most `runs` attempts per `period`, across all processes of the group. An attempt starts with the
    /// [`prepare`](Self::prepare) function if there is one, and otherwise with the handler.
    ///
    /// This works like [`Route::rate_limit`](crate::Route::rate_limit), except that throttled messages wait in memory,
    /// and the consumer stops fetching in the meantime.
    pub const fn rate_limit(mut self, runs: u32, period: Duration) -> Self {
        self.options.rate = Some(Rate { runs, period });
        self
    }

    /// Adds a recurring message. Each run reaches the handler with the schedule's name as its subject, and with a [due
    /// time](Message::due_at). If you use routes, call [`Routes::schedule`] instead.
    ///
    /// This requires a store that keeps [pending messages](inbox_core::Pending).
    ///
    /// With shards, one shard stores all schedules. The first process that declares a schedule or a rate limit picks
    /// the first shard in its list, and reordering the list later does not change that choice.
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
    /// Until the store and the broker have each worked once, returns any of their errors that is not
    /// [retryable](inbox_core::Error::is_retryable). After that, the consumer treats every failure as an outage and
    /// waits for recovery, unless the server reports that the tables ([`Schema`](inbox_core::ErrorKind::Schema)) or the
    /// subscription ([`Broker`](inbox_core::ErrorKind::Broker)) are missing or unsuitable.
    ///
    /// Returns [`InvalidInput`](inbox_core::ErrorKind::InvalidInput) if the group belongs to an
    /// [`Outbox`](crate::Outbox). With [`Checkpointing::StopAtLoss`], returns [`Store`](inbox_core::ErrorKind::Store)
    /// if the database has lost commits or a message is in doubt, as does [`Checkpointing::On`] for too many messages.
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
    /// If the handler knows which messages failed, it should return [`FailedAt`](inbox_core::FailedAt), and the rest of
    /// the batch is retried without them. After any other error, the consumer bisects the batch to find the failing
    /// message.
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
    /// Errors and cancel safety are the same as for [`run`](Self::run).
    pub async fn run_batches<H, E>(mut self, handler: H) -> Result<ConsumerCounts>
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
        self.options.handler_input = HandlerInput::Batch;
        closures::run(self.start()?, &application).await
    }

    /// Like [`run`](Self::run), but spawns a task for each [transaction](Self::concurrency), so that handlers use all
    /// CPU cores on a multi-threaded runtime. The handler can be [`Routes`], the result of
    /// [`handler_fn`](crate::handler_fn), or your own [`Handler`].
    ///
    /// # Errors
    ///
    /// Errors and cancel safety are the same as for [`run`](Self::run). Misconfigured [`Routes`] cause
    /// [`InvalidInput`](inbox_core::ErrorKind::InvalidInput).
    pub async fn run_parallel(self, handler: impl Handler<S::Tx>) -> Result<ConsumerCounts> {
        let engine = self.start_for(&handler)?;
        erased::run(engine, erased::single(Arc::new(handler)), Workers::Spawned).await
    }

    /// Combines [`run_batches`](Self::run_batches) and [`run_parallel`](Self::run_parallel).
    ///
    /// # Errors
    ///
    /// Errors and cancel safety are the same as for [`run`](Self::run).
    pub async fn run_batches_parallel(mut self, handler: impl BatchHandler<S::Tx>) -> Result<ConsumerCounts> {
        self.options.handler_input = HandlerInput::Batch;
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
