//! Checkpoints, with a simulated log and database.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod database;
mod doubts;
#[path = "../../support/events.rs"]
mod events;
mod log;
mod losses;
mod model;
#[path = "../../support/random.rs"]
mod random;
mod replays;
mod resharding;
mod seal;
mod shards;
mod survey;
mod unversioned;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use inbox_consumer::{Checkpointing, Consumer, ConsumerCounts};
use inbox_core::{Checkpoint, Error, Inbox, Message, Purge, Result, Upkeep};
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use self::database::{Database, Tx};
use self::log::{Client, Kind, Server};

const SECOND: Duration = Duration::from_secs(1);
const RETENTION: Duration = Duration::from_secs(20);
const KINDS: [Kind; 2] = [Kind::Shared, Kind::Owned];

/// The seeds of the random tests.
fn seeds() -> Range<u64> {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let first = number("INBOX_TEST_SEED", 6);
    first..first + number("INBOX_TEST_SEEDS", 8)
}

#[derive(Clone)]
struct World {
    broker: Arc<Mutex<Server>>,
    /// One per shard.
    inboxes: Vec<Inbox<Database>>,
    /// Each message belongs this many shards further than at first.
    shard_shift: usize,
    shard_version: Option<u32>,
    checkpointing: Checkpointing,
    retention: Option<Duration>,
    published: usize,
}

struct Process {
    task: JoinHandle<Result<ConsumerCounts>>,
    stop: CancellationToken,
}

impl World {
    fn new(kind: Kind) -> Self {
        Self::with_shards(kind, 1)
    }

    fn with_shards(kind: Kind, shards: usize) -> Self {
        Self {
            broker: Server::new(kind),
            inboxes: (0..shards)
                .map(|_| Inbox::new(Database::new(), "billing").unwrap())
                .collect(),
            shard_shift: 0,
            shard_version: Some(0),
            checkpointing: Checkpointing::On,
            retention: None,
            published: 0,
        }
    }

    fn inbox(&self) -> &Inbox<Database> {
        &self.inboxes[0]
    }

    fn database(&self) -> &Database {
        self.inbox().store()
    }

    /// The ids are `m0`, `m1` and so on.
    fn publish(&mut self, count: usize) {
        let ids = (self.published..self.published + count).map(|number| format!("m{number}"));
        self.broker.lock().log.extend(ids);
        self.published += count;
    }

    /// Deletes the log and its subscription, and creates both again.
    fn replace_log(&self) {
        let mut broker = self.broker.lock();
        broker.log.clear();
        broker.move_to(0);
    }

    /// If the consumer asks for a shard version, it gets the true one.
    fn start(&self) -> Process {
        let (stop, mut world) = (CancellationToken::new(), self.clone());
        let (first, same_stop) = (self.consume(&stop), stop.clone());
        let task = tokio::spawn(async move {
            match first.await {
                Err(error) if error.to_string().contains("shard_version") => {
                    world.shard_version = u32::try_from(world.shard_shift).ok();
                    world.consume(&same_stop).await
                }
                ended => ended,
            }
        });
        Process { task, stop }
    }

    fn consume(&self, stop: &CancellationToken) -> BoxFuture<'static, Result<ConsumerCounts>> {
        let (shards, shift) = (self.inboxes.len(), self.shard_shift);
        let mut consumer = Consumer::new(Client::new(&self.broker), self.inbox().clone())
            .sharded(self.inboxes.clone(), move |message| {
                (usize::from(message.id.as_bytes()[0]) + shift) % shards
            })
            .checkpoints(self.checkpointing)
            .batch(4)
            .concurrency(2)
            .until(stop.clone().cancelled_owned());
        if let Some(version) = self.shard_version {
            consumer = consumer.shard_version(version);
        }
        if let Some(retention) = self.retention {
            consumer = consumer.retention(retention);
        }
        Box::pin(consumer.run(async |tx: &mut Tx, message: &Message| {
            tx.effects.push(message.original_id.clone());
            Ok::<_, Error>(())
        }))
    }

    async fn drained(&self) {
        let deadline = Instant::now() + 600 * SECOND;
        while !self.broker.lock().is_drained() {
            assert!(Instant::now() < deadline, "the consumer is stuck");
            sleep(SECOND / 100).await;
        }
    }

    /// Waits until the consumers have nothing left to do, also with their checkpoints.
    async fn settled(&self) {
        self.drained().await;
        sleep(8 * SECOND).await;
    }

    /// Runs a consumer until it has nothing left to do.
    async fn run(&self) -> ConsumerCounts {
        let process = self.start();
        self.settled().await;
        process.stop().await
    }

    /// Runs a consumer until no shard has unsurveyed positions.
    async fn surveyed(&self) -> ConsumerCounts {
        let (process, deadline) = (self.start(), Instant::now() + 600 * SECOND);
        self.drained().await;
        sleep(SECOND / 2).await;
        for inbox in &self.inboxes {
            let is_done = |one: &Checkpoint| one.unsurveyed.is_none() && one.next == self.published as u64;
            while !inbox.checkpoints().await.unwrap().iter().all(is_done) {
                assert!(Instant::now() < deadline, "the survey is stuck");
            }
        }
        process.stop().await
    }

    /// Publishes and processes messages.
    async fn bill(&mut self, count: usize) -> ConsumerCounts {
        self.publish(count);
        self.run().await
    }

    /// Publishes messages, and processes them as a version without checkpoints does.
    async fn bill_without_checkpoints(&mut self, count: usize) {
        let mode = std::mem::replace(&mut self.checkpointing, Checkpointing::Off);
        self.bill(count).await;
        self.checkpointing = mode;
    }

    /// Publishes messages, and moves the subscription past them.
    fn leave_out(&mut self, count: usize) {
        self.publish(count);
        self.broker.lock().move_to(self.published as u64);
    }

    /// Processes messages, and crashes before the next checkpoint.
    async fn bill_and_crash(&mut self, count: usize) {
        let process = self.start();
        sleep(SECOND / 10).await;
        self.publish(count);
        self.drained().await;
        process.crash().await;
    }

    /// Publishes messages, and runs a consumer that crashes `after` a time. The broker drops acks from now on.
    async fn lose_acks_and_crash(&mut self, count: usize, after: Duration) {
        self.broker.lock().drops_acks = true;
        self.publish(count);
        let process = self.start();
        sleep(after).await;
        process.crash().await;
    }

    /// Lets the retention pass, and purges.
    async fn purge(&self) {
        sleep(2 * RETENTION).await;
        for inbox in &self.inboxes {
            inbox.purge(RETENTION).await.unwrap();
        }
    }

    /// Deletes old records without a look at the checkpoints, as an older version does.
    async fn purge_blindly(&self) {
        self.database().purge(&Purge::older_than(RETENTION)).await.unwrap();
    }

    /// Returns how often the effect of each message is stored.
    fn effects(&self) -> BTreeMap<String, usize> {
        let mut counts: BTreeMap<_, _> = (0..self.published).map(|number| (format!("m{number}"), 0)).collect();
        for effect in self.inboxes.iter().flat_map(|inbox| inbox.store().backup().effects) {
            *counts.get_mut(&effect).unwrap() += 1;
        }
        counts
    }

    /// Returns how many messages have no effect, one, and more.
    fn tally(&self) -> [usize; 3] {
        let effects = self.effects();
        [0, 1, 2].map(|times| effects.values().filter(|count| times == (**count).min(2)).count())
    }
}

impl Process {
    async fn stop(self) -> ConsumerCounts {
        self.stop.cancel();
        self.task.await.unwrap().unwrap()
    }

    async fn crash(self) {
        self.task.abort();
        assert!(self.task.await.unwrap_err().is_cancelled());
    }
}
