//! [`World`]: the parts of the simulation with one partition, and the steps that scripts take.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::future::BoxFuture;
use inbox_consumer::{Checkpointing, ConsumerCounts};
use inbox_core::{Checkpoint, Checkpoints, Inbox, InboxStore, MemoryInbox, Message, Result, Transactions};
use inbox_simulation::broker::{Client, Cluster, Entry, Ids, PartitionLog};
use inbox_simulation::by_hand::{at_once, id};
use inbox_simulation::database::{Backup, Database, GROUP, group};
use inbox_simulation::network::Network;
use inbox_simulation::operator::decide_doubts;
use inbox_simulation::process::Program;
use inbox_simulation::setting::{Handlers, Kind, REST, RETENTION, Random, SECOND, Setting};
use inbox_simulation::truth::{Effect, Service, Truth};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// By then, a consumer has opened its checkpoints. It writes the next ones after a second.
pub(crate) const STARTUP: Duration = Duration::from_millis(300);

/// The subject of a message is the last digit of its number.
const SUBJECTS: [&str; 10] = ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9"];

#[derive(Clone)]
pub(crate) struct World {
    pub(crate) broker: Cluster,
    pub(crate) subscription: &'static str,
    /// Where new processes read the ids.
    pub(crate) ids: Ids,
    /// One per shard. Their requests take time.
    pub(crate) inboxes: Vec<Inbox<Database>>,
    /// Each message belongs this many shards further than at first.
    pub(crate) shard_shift: usize,
    pub(crate) shard_version: Option<u32>,
    /// At first `RunInDoubt`, so that the effects show each message that the checkpoints have left in doubt.
    pub(crate) checkpointing: Checkpointing,
    pub(crate) retention: Option<Duration>,
    pub(crate) published: usize,
    /// Whether new messages say when they were published. At first they do not, which no random history covers.
    pub(crate) shows_times: bool,
    random: Random,
    network: Network,
    truth: Truth,
    /// Each database begins as a copy of this one, and has its clock.
    empty: MemoryInbox,
    shards_made: usize,
}

/// A program that is started again if it asks for a shard version.
pub(crate) struct Process {
    pub(crate) task: JoinHandle<Result<ConsumerCounts>>,
    stop: CancellationToken,
}

/// Tells the broker of a program's end, however that comes.
struct Connection(Client);

impl Drop for Connection {
    fn drop(&mut self) {
        self.0.crash();
    }
}

/// The parts.
impl World {
    pub(crate) fn new(kind: Kind) -> Self {
        Self::with_shards(kind, 1)
    }

    pub(crate) fn with_shards(kind: Kind, shards: usize) -> Self {
        // The seed decides the delays of requests and the jitter of backoffs, so a script repeats its run.
        let seed = crate::number("INBOX_TEST_DELAYS", 0);
        fastrand::seed(seed);
        let random = Random::new(seed);
        let empty = MemoryInbox::new();
        empty.set_clock(SystemTime::UNIX_EPOCH);
        // Each program gets its shard version and retention when it starts.
        let truth = Truth::new(Setting {
            kind,
            partitions: 1,
            shards,
            shard_version: None,
            retention: None,
            handlers: Handlers::Reliable,
            is_ordered: false,
            has_outbox: false,
            hides_start: false,
        });
        truth.lock().judges_effects = false;
        let broker = Cluster::new(kind, 1);
        // Otherwise, an idle owner opens its checkpoint a second later, and a paused one never does.
        broker.lock().quirks.assigns_at_once = true;
        broker.lock().quirks.counts_deliveries = true;
        broker.lock().quirks.names_sources = true;
        let mut world = Self {
            broker,
            subscription: "billing",
            ids: Ids::First,
            inboxes: Vec::new(),
            shard_shift: 0,
            shard_version: Some(0),
            checkpointing: Checkpointing::RunInDoubt,
            retention: None,
            published: 0,
            shows_times: false,
            network: Network::new(random.clone()),
            random,
            truth,
            empty,
            shards_made: 0,
        };
        (0..shards).for_each(|_| world.add_shard());
        world
    }

    pub(crate) fn add_shard(&mut self) {
        self.insert_shard(self.inboxes.len());
    }

    pub(crate) fn insert_shard(&mut self, index: usize) {
        let database = Database::new(&self.empty, (Service::Blue, self.shards_made), self.truth.clone());
        self.shards_made += 1;
        let inbox = Inbox::new(database.connect(&self.network, true), GROUP).unwrap();
        self.inboxes.insert(index, inbox);
    }

    pub(crate) fn inbox(&self) -> &Inbox<Database> {
        &self.inboxes[0]
    }

    pub(crate) fn database(&self) -> &Database {
        self.inbox().store()
    }

    /// Returns the backup of a database that was never used.
    pub(crate) fn empty_backup(&self) -> Backup {
        Database::new(&self.empty, (Service::Green, 0), self.truth.clone()).backup()
    }
}

/// The log and the subscription.
impl World {
    /// The ids are `m0`, `m1` and so on.
    pub(crate) fn publish(&mut self, count: usize) {
        self.append(self.published..self.published + count);
        self.published += count;
    }

    /// Appends the messages with these numbers, such as second copies.
    pub(crate) fn append(&self, numbers: impl IntoIterator<Item = usize>) {
        let now = at_once(self.empty.read_checkpoints(&group(), "")).unwrap().now;
        let mut server = self.broker.lock();
        let mut truth = self.truth.lock();
        for number in numbers {
            let mut entry = server.append(truth.entries.len(), number, 0, now);
            entry.subject = SUBJECTS[number % 10];
            entry.shows_time = self.shows_times;
            *server.logs()[0].entries.last_mut().unwrap() = Some(entry);
            truth.published(entry);
        }
        self.broker.news.notify_waiters();
    }

    /// Appends positions without a message, as the markers of Kafka's transactions are.
    pub(crate) fn append_markers(&self, count: usize) {
        self.with_log(|log| log.entries.extend(std::iter::repeat_n(None, count)));
    }

    pub(crate) fn with_log<T>(&self, change: impl FnOnce(&mut PartitionLog) -> T) -> T {
        change(&mut self.broker.lock().logs()[0])
    }

    pub(crate) fn compact(&self, positions: Range<u64>) {
        for position in positions {
            self.with_log(|log| log.delete(position));
        }
    }

    /// Deletes the messages below a position, as the broker's retention does.
    pub(crate) fn expire(&self, end: u64) {
        self.compact(0..end);
        self.with_log(|log| log.start = end);
    }

    /// Loses the end of the log, and tells no subscription.
    pub(crate) fn truncate(&self, end: usize) {
        self.with_log(|log| log.entries.truncate(end));
    }

    /// Deletes the log and its subscription, and creates both again.
    pub(crate) fn replace_log(&self) {
        self.with_log(|log| *log = PartitionLog::default());
        self.move_to(0);
    }

    pub(crate) fn floor(&self) -> u64 {
        self.broker.lock().floor(self.subscription, 0)
    }

    pub(crate) fn is_drained(&self) -> bool {
        self.broker.lock().is_drained(self.subscription, 0)
    }

    /// Moves the subscription, as an operator does.
    pub(crate) fn move_to(&self, position: u64) {
        self.broker.lock().move_to(self.subscription, 0, position);
        self.broker.news.notify_waiters();
    }

    /// The same as JetStream's reset does it.
    pub(crate) fn move_without_a_record_to(&self, position: u64) {
        let since = self.broker.lock().durable(self.subscription).since;
        self.move_to(position);
        self.broker.lock().durable(self.subscription).since = since;
    }

    /// A shared subscription no longer tells where it has begun.
    pub(crate) fn hide_start(&self) {
        self.broker.lock().durable(self.subscription).since = None;
    }

    /// A shared subscription gets only this subject, or all if it is empty.
    pub(crate) fn set_filter(&self, subject: &'static str) {
        assert_ne!(self.truth.lock().setting.kind, Kind::Owned, "an owner has no filter");
        self.broker.lock().durable(self.subscription).filter = subject;
    }

    /// A shared subscription redelivers nothing for a while.
    pub(crate) fn postpone(&self, time: Duration) {
        for (due, _) in self.broker.lock().durable(self.subscription).open.values_mut() {
            *due = Instant::now() + time;
        }
    }
}

/// The consumers.
impl World {
    /// If the consumer asks for a shard version, it gets the true one.
    pub(crate) fn start(&self) -> Process {
        let stop = CancellationToken::new();
        let same_stop = stop.clone();
        let mut world = self.clone();
        let task = tokio::spawn(async move {
            match world.consume(&same_stop).await {
                Err(error) if error.to_string().contains("shard_version") => {
                    world.shard_version = u32::try_from(world.shard_shift).ok();
                    world.consume(&same_stop).await
                }
                ended => ended,
            }
        });
        Process { task, stop }
    }

    pub(crate) fn connect(&self) -> Client {
        let by = (Service::Blue, self.network.clone(), self.truth.clone());
        self.broker.connect(self.subscription, 1, by).ids(self.ids)
    }

    pub(crate) fn consume(&self, stop: &CancellationToken) -> BoxFuture<'static, Result<ConsumerCounts>> {
        let connection = Connection(self.connect());
        let mut setting = self.truth.lock().setting;
        setting.shard_version = self.shard_version;
        setting.retention = self.retention;
        let program = Arc::new(Program {
            setting,
            service: Service::Blue,
            checkpointing: self.checkpointing,
            databases: self.inboxes.iter().map(|inbox| inbox.store().clone()).collect(),
            shard_shift: self.shard_shift,
            broker: connection.0.clone(),
            network: self.network.clone(),
            random: self.random.clone(),
            truth: self.truth.clone(),
            is_repaired: Arc::default(),
        });
        let inboxes = self.inboxes.clone();
        let shards = inboxes.len();
        let shift = self.shard_shift;
        // Unlike the simulation's own function, this one gives messages to a third shard too.
        let shard = move |message: &Message| (usize::from(message.id.as_bytes()[0]) + shift) % shards;
        let running = program.run(stop.clone(), move |consumer| {
            // The consumers stand for separate processes, which cannot reject each other's sources.
            consumer.share_group().sharded(inboxes, shard).batch(4).concurrency(2)
        });
        Box::pin(async move {
            let _connection = connection;
            running.await
        })
    }

    pub(crate) async fn drained(&self) {
        let deadline = Instant::now() + 600 * SECOND;
        while !self.is_drained() {
            assert!(Instant::now() < deadline, "the consumer is stuck");
            sleep(SECOND / 100).await;
        }
    }

    /// Waits until the consumers have nothing left to do, also with their checkpoints.
    pub(crate) async fn settled(&self) {
        self.drained().await;
        sleep(REST).await;
    }

    /// Runs a consumer until it has nothing left to do.
    pub(crate) async fn run(&self) -> ConsumerCounts {
        let process = self.start();
        self.settled().await;
        process.stop().await
    }

    /// Runs a consumer until no shard has unsurveyed positions.
    pub(crate) async fn surveyed(&self) -> ConsumerCounts {
        let process = self.start();
        let deadline = Instant::now() + 600 * SECOND;
        self.drained().await;
        sleep(SECOND / 2).await;
        for inbox in &self.inboxes {
            let is_done = |one: &Checkpoint| one.unsurveyed.is_none() && one.next == self.published as u64;
            loop {
                let checkpoints = inbox.checkpoints().await.unwrap();
                if !checkpoints.is_empty() && checkpoints.iter().all(is_done) {
                    break;
                }
                assert!(Instant::now() < deadline, "the survey is stuck");
            }
        }
        process.stop().await
    }

    /// Lets an operator who knows the truth decide on the dead letters in doubt, and returns how many there were.
    pub(crate) async fn decide(&self) -> usize {
        let databases: Vec<_> = self.inboxes.iter().map(|inbox| inbox.store().clone()).collect();
        let doubts = decide_doubts(&databases, &self.truth).await;
        self.run().await;
        doubts
    }

    /// Publishes and processes messages.
    pub(crate) async fn bill(&mut self, count: usize) -> ConsumerCounts {
        self.publish(count);
        self.run().await
    }

    /// Publishes messages, and processes them as a version without checkpoints does.
    pub(crate) async fn bill_without_checkpoints(&mut self, count: usize) {
        let mode = std::mem::replace(&mut self.checkpointing, Checkpointing::Off);
        self.bill(count).await;
        self.checkpointing = mode;
    }

    /// Publishes messages, and moves the subscription past them.
    pub(crate) fn leave_out(&mut self, count: usize) {
        self.publish(count);
        self.move_to(self.published as u64);
    }

    /// Processes messages, and crashes before the next checkpoint.
    pub(crate) async fn bill_and_crash(&mut self, count: usize) {
        let process = self.start();
        sleep(STARTUP).await;
        self.publish(count);
        self.drained().await;
        process.crash().await;
    }

    /// Publishes messages, and runs a consumer that crashes `after` a time. The broker drops acks from now on.
    pub(crate) async fn lose_acks_and_crash(&mut self, count: usize, after: Duration) {
        self.broker.lock().quirks.drops_acks = true;
        self.publish(count);
        let process = self.start();
        sleep(after).await;
        process.crash().await;
    }

    /// Lets the retention pass, and purges.
    pub(crate) async fn purge(&self) {
        sleep(2 * RETENTION).await;
        for inbox in &self.inboxes {
            inbox.purge(RETENTION).await.unwrap();
        }
    }
}

/// The effects.
impl World {
    /// Stores the effect and the record of a message in the first shard, without a consumer.
    pub(crate) fn commit_by_hand(&self, number: usize) {
        let database = self.database().direct();
        let is_it = |entry: &Entry| entry.order == number;
        let serial = self.truth.lock().entries.iter().position(is_it).unwrap();
        let mut tx = at_once(database.begin()).unwrap();
        let _ = at_once(database.try_claim(&mut tx, &group(), id(number).into())).unwrap();
        tx.effects.push(Effect {
            id: id(number),
            serial,
            run: self.truth.lock().next_run(),
            is_reread: false,
        });
        at_once(database.commit(tx)).unwrap();
    }

    /// Returns how often the effect of each message is stored.
    pub(crate) fn effects(&self) -> BTreeMap<String, usize> {
        let mut counts: BTreeMap<_, _> = (0..self.published).map(|number| (format!("m{number}"), 0)).collect();
        let mut truth = self.truth.lock();
        for inbox in &self.inboxes {
            let done = truth.contents(inbox.store().place).done.values();
            let serials: Vec<usize> = done.flat_map(|done| &done.effects).map(|one| one.serial).collect();
            for serial in serials {
                *counts.get_mut(&format!("m{}", truth.entries[serial].order)).unwrap() += 1;
            }
        }
        counts
    }

    /// Returns the number of stored effects, with repetitions.
    pub(crate) fn total_effects(&self) -> usize {
        self.effects().values().sum()
    }

    /// Returns how many messages have no effect, one, and more.
    pub(crate) fn tally(&self) -> [usize; 3] {
        let effects = self.effects();
        [0, 1, 2].map(|times| effects.values().filter(|count| times == (**count).min(2)).count())
    }
}

impl Process {
    pub(crate) async fn stop(self) -> ConsumerCounts {
        self.stop.cancel();
        self.task.await.unwrap().unwrap()
    }

    pub(crate) async fn crash(self) {
        self.task.abort();
        assert!(self.task.await.unwrap_err().is_cancelled());
    }
}
