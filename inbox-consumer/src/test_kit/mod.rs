//! [`TestKit`]: runs a handler in a test as a real consumer would, but without waiting.

mod fault_injector;
mod timeline;

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use inbox_core::{
    Error, ErrorKind, Inbox, Message, NewMessage, PendingMessage, PendingState, Result, Transactions, for_consumers,
};
use parking_lot::Mutex;
use tokio::time::sleep;

use self::fault_injector::{FaultInjector, MAX_ITERATIONS, RunTracker};
use self::timeline::{Ages, Horizon, Timeline, scan};
use crate::broker::memory::MemoryBroker;
use crate::broker::publisher::Publisher;
use crate::consumer::Consumer;
use crate::engine::counts::ConsumerCounts;
use crate::engine::options::{Startup, TimeSource, WaitMode, YEAR};
use crate::engine::status::{LiveStatus, Status};
use crate::handler::Handler;
use crate::handler::erased::{self, Workers};
use crate::outbox::Outbox;
use crate::timers::schedule::Schedule;

type Configure<S> = dyn Fn(Consumer<MemoryBroker, S>) -> Consumer<MemoryBroker, S> + Send + Sync;

/// Tests a handler against any store, using the real consumer and relay. Each call returns once all resulting work has
/// finished.
///
/// ```
/// use inbox_consumer::{Routes, TestKit};
/// use inbox_core::{BoxError, Inbox, MemoryInbox, MemoryTx, NewMessage};
///
/// async fn bill(tx: &mut MemoryTx<u64>, cents: String) -> Result<(), BoxError> {
///     let cents: u64 = cents.parse()?;
///     tx.apply(move |total| *total += cents);
///     Ok(())
/// }
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> inbox_core::Result<()> {
/// let inbox = Inbox::new(MemoryInbox::with_state(0), "billing")?;
/// let kit = TestKit::new(&inbox, Routes::new(()).on("orders", bill));
/// let order = |id, cents| NewMessage::new(id, cents).map(|order| order.subject("orders"));
/// let delivered = kit.deliver([order("order-1", "250")?, order("order-2", "a lot")?]).await?;
///
/// assert_eq!(inbox.store().state(|total| *total), 250);
/// assert_eq!(delivered.dead_letters[0].message.original_id, "order-2");
/// # Ok(()) }
/// ```
///
/// **The kit injects the faults that occur in production:**
///
/// - It delivers each message twice.
/// - It rolls back the first transaction in which a message's handler succeeds. An effect that bypasses the transaction
///   therefore happens twice and fails your assertion.
/// - It runs each [step](crate::Routes::on_step) (code that runs before the transaction) twice, as a crash before the
///   commit would. The exception is a [leased](crate::Routes::leased) step that is limited to one attempt, because that
///   never runs twice in production either.
///
/// **The kit runs each message in its own transaction**, whatever the [batch size](Consumer::batch). It cannot show
/// that a role or a `SET LOCAL` setting leaks to later messages in a batch. Test that with a [`Consumer`] on a
/// [`MemoryBroker`].
///
/// Give each test its own group or database, because the kit processes all pending messages of the group and its
/// outbox.
#[must_use = "a kit does nothing until it delivers"]
pub struct TestKit<S, H> {
    inbox: Inbox<S>,
    handler: Arc<H>,
    configure: Box<Configure<S>>,
    is_hostile: bool,
    timeline: tokio::sync::Mutex<Timeline>,
}

/// The result of [`TestKit::deliver`].
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
#[must_use = "the kit returns `Ok` even if messages fail; check `failed` or `dead_letters`"]
pub struct Delivered {
    /// How many messages were processed, including those that handlers have enqueued.
    pub processed: u64,
    /// How many attempts failed, excluding the kit's injected rollbacks and duplicate deliveries.
    pub failed: u64,
    /// How many messages a [failure handler](crate::Routes::or_else) completed. They also count as `processed`, and
    /// leave no dead letter.
    pub handled_failures: u64,
    /// All of the group's dead letters with their errors, in the order in which they entered the store.
    pub dead_letters: Vec<PendingMessage>,
    /// What the inbox's [`Outbox`] has published, in order.
    pub sent: Vec<Message>,
    /// Roughly how much time the kit skipped for delays and postponements, excluding retry backoff.
    pub skipped: Duration,
}

impl<S: Transactions, H: Handler<S::Tx>> TestKit<S, H> {
    /// Creates a kit for [`Routes`](crate::Routes) or another [`Handler`]. The store's tables must already exist; see
    /// [`Inbox::setup`].
    pub fn new(inbox: &Inbox<S>, handler: H) -> Self {
        Self {
            inbox: inbox.clone(),
            handler: Arc::new(handler),
            configure: Box::new(|consumer| consumer),
            is_hostile: true,
            timeline: tokio::sync::Mutex::default(),
        }
    }

    /// Configures the consumer, as in `|consumer| consumer.attempts(3).in_order_of_keys()`. The kit still processes one
    /// message at a time, and retries without backoff.
    pub fn consumer(
        mut self,
        configure: impl Fn(Consumer<MemoryBroker, S>) -> Consumer<MemoryBroker, S> + Send + Sync + 'static,
    ) -> Self {
        self.configure = Box::new(configure);
        self
    }

    /// Disables fault injection: no duplicate deliveries, repeated steps or forced rollbacks.
    pub const fn friendly(mut self) -> Self {
        self.is_hostile = false;
        self
    }

    /// Sets the start time of the kit's virtual clock, which drives schedules and [absolute
    /// timers](inbox_core::Timer::at). The default is the current time. Handlers see this clock only through a
    /// message's [due time](Message::due_at) and [age](Message::age).
    pub fn starting_at(mut self, time: SystemTime) -> Self {
        self.timeline.get_mut().start = Some(time);
        self
    }

    /// Delivers the messages in order, and returns once they and everything that their handlers enqueue or send have
    /// been processed or dead-lettered.
    ///
    /// Whenever nothing is due, the virtual clock skips ahead to the next delayed message or timer. Schedules run only
    /// when you call [`advance`](Self::advance), except for an extra run that an operator has requested. Rate limits do
    /// not apply.
    ///
    /// If you give a message an [ordering key](NewMessage::ordering_key()), the handler sees it as [`Message::key`], as
    /// if the broker had set it. To order by that key, as a consumer of Kafka does, [configure](Self::consumer)
    /// [`Consumer::in_order_of_keys`].
    ///
    /// Like a broker's messages, these have normal priority and no tenant. To test a job that has either, enqueue it,
    /// and then deliver nothing.
    ///
    /// If you drop the future, unprocessed messages may remain in the store.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Consumer::run_parallel`]. Returns [`ErrorKind::InvalidInput`] if a message has a delay, if the
    /// group is paused when the call begins, or if the work does not end: after 1,000 skipped delays, or 1,000 runs of
    /// one message.
    pub async fn deliver(&self, messages: impl IntoIterator<Item = NewMessage>) -> Result<Delivered> {
        self.work(messages.into_iter().collect(), None).await
    }

    /// Like [`deliver`](Self::deliver), but does not move the virtual clock. Delayed messages and timers wait until you
    /// call [`advance`](Self::advance).
    ///
    /// # Errors
    ///
    /// Errors and cancel safety are the same as for [`deliver`](Self::deliver).
    pub async fn deliver_now(&self, messages: impl IntoIterator<Item = NewMessage>) -> Result<Delivered> {
        self.work(messages.into_iter().collect(), Some(Duration::ZERO)).await
    }

    /// Advances the virtual clock by `time`, up to 100 years. Delayed messages, timers and schedules run in due-time
    /// order, including any that their handlers create along the way.
    ///
    /// ```
    /// # use std::time::{Duration, SystemTime};
    /// # use inbox_consumer::{Routes, Schedule, TestKit};
    /// # use inbox_core::{BoxError, Inbox, MemoryInbox, MemoryTx};
    /// async fn renew(tx: &mut MemoryTx<u32>, _: SystemTime) -> Result<(), BoxError> {
    ///     tx.apply(|renewals| *renewals += 1);
    ///     Ok(())
    /// }
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> inbox_core::Result<()> {
    /// const DAY: Duration = Duration::from_secs(24 * 3600);
    /// let inbox = Inbox::new(MemoryInbox::with_state(0), "billing")?;
    /// let kit = TestKit::new(&inbox, Routes::new(()).schedule(Schedule::every("renew", DAY)?, renew));
    /// let delivered = kit.starting_at(SystemTime::UNIX_EPOCH + 20_000 * DAY).advance(7 * DAY).await?;
    /// assert_eq!(delivered.failed, 0);
    /// assert_eq!(inbox.store().state(|renewals| *renewals), 7);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Errors and cancel safety are the same as for [`deliver`](Self::deliver), with one exception. The limit of 1,000
    /// skipped delays starts over whenever the clock moves, so a schedule can run any number of times.
    pub async fn advance(&self, time: Duration) -> Result<Delivered> {
        self.work(Vec::new(), Some(time.min(100 * YEAR))).await
    }

    /// Delivers `messages` and advances the virtual clock by `time`, or as far as the remaining work needs if `time` is
    /// `None`.
    async fn work(&self, messages: Vec<NewMessage>, time: Option<Duration>) -> Result<Delivered> {
        if messages.iter().any(|message| !message.delay.is_zero()) {
            return Err(invalid(
                "a broker's message has no delay; enqueue it in the inbox, and deliver no message",
            ));
        }
        let runs = Arc::new(RunTracker::new(self.is_hostile));
        let inbox = for_consumers::erase(&self.inbox);
        let outbox = Outbox::new(&self.inbox)?;
        let unsent = for_consumers::erase(outbox.inbox());
        let (mut delivered, mut timeline) = (Delivered::default(), self.timeline.lock().await);
        let (started, schedules) = (timeline.now(), self.schedules()?);
        let horizon = time.map_or(Horizon::UntilIdle, |time| Horizon::Until(started + time));
        let (mut arriving, mut startup, mut skips) = (&messages[..], Startup::Full, 0);
        loop {
            let counts = self
                .consume(arriving, startup, &runs, timeline.ages(inbox.group()))
                .await?;
            delivered.processed += counts.processed;
            delivered.failed += counts.failed;
            delivered.handled_failures += counts.handled_failures;
            (arriving, startup) = (&[], Startup::Resumed);
            // A handler can write to any of our groups, also through a trigger, so we must read them after each run.
            let mut outgoing = scan(&unsent).await?;
            if outgoing
                .iter()
                .any(|stored| stored.pending.state == PendingState::Waiting)
            {
                delivered.sent.extend(relay(&outbox).await?);
                outgoing = scan(&unsent).await?;
            }
            let inboxes = [(&inbox, scan(&inbox).await?), (&unsent, outgoing)];
            let before = timeline.now();
            if !timeline.skip(inboxes, &schedules, horizon).await? {
                break;
            }
            skips = if time.is_some() && before < timeline.now() {
                0
            } else {
                skips + 1
            };
            if skips > MAX_ITERATIONS {
                return Err(invalid(
                    "the work does not end after 1,000 delays; a handler keeps postponing or enqueuing messages",
                ));
            }
        }
        if self.is_hostile && !messages.is_empty() {
            self.consume(&messages, Startup::Full, &runs, timeline.ages(inbox.group()))
                .await?;
        }
        delivered.skipped = timeline.now().saturating_sub(started);
        let stored = scan(&inbox).await?;
        for dead in stored
            .iter()
            .filter(|stored| stored.pending.state == PendingState::Dead)
        {
            if let Some(store) = self.inbox.store().pending() {
                delivered
                    .dead_letters
                    .extend(store.find_pending(&dead.pending.key()).await?);
            }
        }
        Ok(delivered)
    }

    fn schedules(&self) -> Result<Vec<Schedule>> {
        let consumer = (self.configure)(Consumer::new(MemoryBroker::new(), self.inbox.clone()));
        Ok([consumer.schedules, self.handler.route_plan()?.schedules].concat())
    }

    /// Runs a consumer until nothing is due.
    async fn consume(
        &self,
        messages: &[NewMessage],
        startup: Startup,
        runs: &Arc<RunTracker>,
        ages: Ages,
    ) -> Result<ConsumerCounts> {
        let broker = MemoryBroker::new();
        for NewMessage {
            message, ordering_key, ..
        } in messages
        {
            let mut message = message.clone();
            if let Some(key) = ordering_key {
                message.headers.remove(Message::KEY_HEADER);
                message.headers.push(Message::KEY_HEADER, key.as_str());
            }
            broker.publish_message(&message);
        }
        let mut consumer = (self.configure)(Consumer::new(broker.clone(), self.inbox.clone()));
        consumer = consumer
            .adopt_all_sources()
            .batch(1)
            .concurrency(1)
            .backoff(Duration::ZERO, Duration::ZERO);
        (consumer.options.max_retry_delay, consumer.options.startup) = (Duration::ZERO, startup);
        (consumer.options.wait_mode, consumer.options.time) = (WaitMode::Immediate, TimeSource::Manual);
        let (status, observed) = (consumer.status(), Arc::clone(runs));
        let is_done = move || observed.exceeds_limit() || (broker.unacknowledged() == 0 && status.is_idle());
        let until = until(consumer.status(), is_done);
        let run = consumer.until(until).start_for(&*self.handler)?;
        let pause = Arc::clone(&run.parts.shards[0].pause);
        let injector = FaultInjector {
            handler: erased::single(Arc::clone(&self.handler)),
            runs: Arc::clone(runs),
            parts: Arc::clone(&run.parts),
            ages,
        };
        let counts = erased::run(run, Arc::new(injector), Workers::Spawned).await?;
        if pause.is_on() {
            return Err(invalid("the group is paused; resume it first"));
        }
        if runs.exceeds_limit() {
            return Err(invalid(
                "a message has run 1,000 times; let the handler succeed or stop postponing it, or allow fewer attempts",
            ));
        }
        Ok(counts)
    }
}

impl<S, H> fmt::Debug for TestKit<S, H> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestKit")
            .field("inbox", &self.inbox)
            .finish_non_exhaustive()
    }
}

/// Runs a relay until nothing is due, and returns what it has published.
async fn relay<S: Transactions>(outbox: &Outbox<S>) -> Result<Vec<Message>> {
    let recorder = Arc::new(Recorder::default());
    // Publish one message at a time, so that the recorded order matches the order in the store.
    let mut relay = outbox.relay(Arc::clone(&recorder)).batch(1).concurrency(1);
    relay.consumer.options.time = TimeSource::Manual;
    let status = relay.status();
    let until = until(relay.status(), move || status.is_idle());
    relay.until(until).run().await?;
    Ok(std::mem::take(&mut recorder.0.lock()))
}

async fn until(status: LiveStatus, is_done: impl Fn() -> bool) {
    while !is_done() && status.get() != Status::Paused {
        sleep(Duration::from_millis(1)).await;
    }
}

#[derive(Default)]
struct Recorder(Mutex<Vec<Message>>);

#[async_trait]
impl Publisher for Recorder {
    async fn publish(&self, messages: &[&Message]) -> Vec<Result<()>> {
        self.0.lock().extend(messages.iter().copied().cloned());
        vec![Ok(()); messages.len()]
    }
}

fn invalid(text: &'static str) -> Error {
    Error::new(ErrorKind::InvalidInput, text)
}
