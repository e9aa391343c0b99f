//! [`Database`]: the shards, their clock, and the network in front of them.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use inbox_core::store::internal::{Call, CallKind, Hook, Hooked};
use inbox_core::{Error, ErrorKind, Inbox, MemoryInbox, MemoryTx, Result};
use parking_lot::Mutex;
use tokio::task;
use tokio::time::{Instant, sleep};

pub(crate) type Shard = MemoryInbox<Vec<Effect>>;
pub(crate) type Tx = MemoryTx<Vec<Effect>>;
pub(crate) type Connected = Inbox<Hooked<Shard, Link>>;

/// Milliseconds since [`START`], by the store's clock.
pub(crate) type Time = i64;

/// In seconds since 1970. It is a time of every schedule.
const START: u64 = 1_800_000_000;

/// What transactions write, so that a restore takes it back.
#[derive(Debug, Clone)]
pub(crate) enum Effect {
    Set {
        name: String,
        id: String,
        due: Time,
    },
    Cancel {
        name: String,
        was_found: bool,
    },
    /// `at` is the latest time that the clock has ever shown.
    Fire {
        name: String,
        id: String,
        at: Time,
    },
    Run {
        schedule: String,
        time: Time,
    },
    Call(String),
    Request(Request),
    /// A requested run, and how many runs of its name had committed at its start.
    Served {
        start: Trace,
        earlier_runs: usize,
    },
}

#[derive(Debug, Clone)]
pub(crate) struct Request {
    pub(crate) name: &'static str,
    pub(crate) subject: &'static str,
    pub(crate) at: Option<Time>,
}

/// Something that accounts for earlier requests of its name and subject, such as the start of a run.
#[derive(Debug, Clone)]
pub(crate) struct Trace {
    pub(crate) name: String,
    pub(crate) subject: String,
    /// How many effects had committed.
    pub(crate) effects: usize,
    /// It does not account for a request for a later time.
    pub(crate) time: Time,
}

pub(crate) fn millis(most: u64) -> Duration {
    Duration::from_millis(fastrand::u64(..=most))
}

pub(crate) fn pick<T: Copy>(choices: &[T]) -> T {
    choices[fastrand::usize(..choices.len())]
}

pub(crate) fn time_of(time: SystemTime) -> Time {
    inbox_core::to_ticks(time, Duration::from_millis(1)) - 1_000 * i64::try_from(START).unwrap()
}

pub(crate) fn system_time(time: Time) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis((1_000 * START).checked_add_signed(time).unwrap())
}

pub(crate) struct Database {
    pub(crate) shards: Vec<Inbox<Shard>>,
    /// The most milliseconds that a request or its answer takes, outside a storm.
    latency: u64,
    state: Mutex<State>,
}

struct State {
    /// When the clock was last set, and to what.
    set: (Instant, Time),
    /// The latest time that it had shown until then.
    latest: Time,
    storm_ends: Instant,
    is_down: bool,
    /// The workers whose next request is lost.
    cut_workers: HashSet<task::Id>,
}

impl Database {
    pub(crate) fn new(shards: usize, latency: u64) -> Self {
        let shard = |_| Inbox::new(Shard::with_state(Vec::new()), "billing").unwrap();
        let state = State {
            set: (Instant::now(), 0),
            latest: 0,
            storm_ends: Instant::now(),
            is_down: false,
            cut_workers: HashSet::new(),
        };
        let database = Self {
            shards: (0..shards).map(shard).collect(),
            latency,
            state: Mutex::new(state),
        };
        database.step(500);
        database
    }

    pub(crate) fn now(&self) -> Time {
        let (since, time) = self.state.lock().set;
        time + Time::try_from(since.elapsed().as_millis()).unwrap()
    }

    /// Returns the latest time that the clock has ever shown. Histories use this one, because it never goes back.
    pub(crate) fn latest(&self) -> Time {
        let now = self.now();
        self.state.lock().latest.max(now)
    }

    pub(crate) fn step(&self, by: Time) {
        let (now, latest) = (self.now() + by, self.latest());
        let mut state = self.state.lock();
        state.set = (Instant::now(), now);
        state.latest = latest;
        for shard in &self.shards {
            shard.store().set_clock(system_time(now));
        }
    }

    pub(crate) fn storm_for(&self, time: Duration) {
        self.state.lock().storm_ends = Instant::now() + time;
    }

    /// Ends the connection of the calling handler, which must run in a task of its own.
    pub(crate) fn cut_own_connection(&self) {
        self.state.lock().cut_workers.insert(task::id());
    }

    /// Fails all requests until no transaction is open anymore, and then restores a shard.
    pub(crate) async fn restore(&self, shard: usize, backup: &Shard) {
        self.state.lock().is_down = true;
        sleep(Duration::from_secs(8)).await;
        self.shards[shard].store().restore(backup);
        self.state.lock().is_down = false;
    }
}

/// The connections of one process.
#[derive(Clone)]
pub(crate) struct Link {
    database: Arc<Database>,
    is_cut: Arc<AtomicBool>,
}

impl Link {
    pub(crate) fn new(database: &Arc<Database>) -> Self {
        Self {
            database: Arc::clone(database),
            is_cut: Arc::default(),
        }
    }

    pub(crate) fn connect(&self) -> Vec<Connected> {
        let connect = |shard: &Inbox<Shard>| {
            let (store, hook) = (shard.store().clone(), self.clone());
            Inbox::new(Hooked { store, hook }, "billing").unwrap()
        };
        self.database.shards.iter().map(connect).collect()
    }

    /// A process that has crashed releases nothing.
    pub(crate) fn cut(&self) {
        self.is_cut.store(true, Ordering::Relaxed);
    }

    /// Carries a request or its answer. Returns `false` if that is lost.
    async fn carry(&self) -> bool {
        let is_stormy = Instant::now() < self.database.state.lock().storm_ends;
        let fate = is_stormy.then(|| fastrand::u8(..12));
        let latency = if fate == Some(0) { 2_000 } else { self.database.latency };
        sleep(Duration::from_millis(1) + millis(latency)).await;
        fate != Some(1) && !self.is_cut.load(Ordering::Relaxed) && !self.database.state.lock().is_down
    }
}

impl Hook<Shard> for Link {
    async fn around<T: Send>(&self, _: &Shard, call: Call, work: impl Future<Output = Result<T>> + Send) -> Result<T> {
        let is_cut = task::try_id().is_some_and(|id| self.database.state.lock().cut_workers.remove(&id));
        if is_cut || !self.carry().await {
            return Err(Error::new(ErrorKind::Unavailable, "simulation: the request is lost"));
        }
        let answer = work.await;
        if self.carry().await {
            return answer;
        }
        let kind = if call.kind == CallKind::Commit {
            ErrorKind::OutcomeUnknown
        } else {
            ErrorKind::Unavailable
        };
        Err(Error::new(kind, "simulation: the answer is lost"))
    }
}
