//! [`LockYielder`], which makes a busy store periodically yield the write lock to other connections.
//!
//! SQLite does not queue waiters for the write lock, and does not report whether there are any. A waiting connection
//! polls every 100 ms, so it rarely hits the moment between two of our transactions, and would starve. Every two
//! seconds, a busy store therefore leaves a *gap*: a short time during which it does not take the lock.
//!
//! Gaps are scheduled by the wall clock, so that all stores on one file leave theirs at the same time. Otherwise, one
//! busy store would take the lock during the other's gap, and the remaining connections would still starve.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// How often a busy store leaves the write lock free for other connections. A connection with the default five-second
/// busy timeout of sqlx or rusqlite gets two chances before it times out.
const PERIOD: Duration = Duration::from_secs(2);

/// How long the store yields the lock. Longer than SQLite's 100 ms polling interval, so every waiter gets an attempt.
const GAP: Duration = Duration::from_millis(125);

/// How long a store leaves the write lock free if it had to wait for the lock itself.
///
/// When two busy stores share a file, both pause at about the same time. This pause is shorter than [`GAP`], so the
/// store that was waiting resumes first, and the two stores take turns.
const GAP_AFTER_WAITING: Duration = Duration::from_millis(105);

/// The maximum number of back-to-back gaps (pauses in which the store leaves the write lock free).
///
/// Several connections may be waiting, and one gap may not serve them all. We therefore add another gap whenever some
/// connection wrote during the previous one.
const MAX_CONSECUTIVE_GAPS: u32 = 5;

/// The store leaves the write lock free for at most `busy_timeout / TIMEOUT_DIVISOR` at a stretch. Our own tasks wait
/// during that time, and must not run into the busy timeout.
const TIMEOUT_DIVISOR: u32 = 4;

/// A store starts to yield the write lock once it has spent this much more time holding the lock than idle (see
/// `LockYielder::load`). With a less busy store, other connections find the lock free often enough.
const BUSY_LOAD: Duration = Duration::from_millis(500);
const MAX_LOAD: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct LockYielder {
    /// 0, the default, disables yielding.
    max_consecutive_gaps: u32,
    /// A measure of how busy the store is. It grows while the store holds the write lock, shrinks while the store is
    /// idle, and is unchanged while the store waits for the lock. It stays between zero and `MAX_LOAD`.
    load: Duration,
    activity: Activity,
    period: u64,
    /// The pause in progress, during which the store leaves the write lock free. The task that sleeps through the pause
    /// may be cancelled, so we keep the pause here, and the next task sleeps for the remainder.
    current: Option<Gap>,
}

#[derive(Debug, Default)]
enum Activity {
    #[default]
    Waiting,
    WritingSince(Instant),
    IdleSince(Instant),
}

#[derive(Debug)]
struct Gap {
    start: Instant,
    length: Duration,
    number: u32,
    data_version: Option<i64>,
}

/// Whether the store had to wait for the write lock.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Locked {
    AtOnce,
    AfterWaiting,
}

impl LockYielder {
    pub(crate) fn new(busy_timeout: Duration) -> Self {
        let fits = |count: &u32| *count * GAP <= busy_timeout / TIMEOUT_DIVISOR;
        Self {
            max_consecutive_gaps: (1..=MAX_CONSECUTIVE_GAPS).rfind(fits).unwrap_or(0),
            ..Self::default()
        }
    }

    /// Notes that a task wants the write lock. If the store is currently leaving the lock free for other connections,
    /// returns how long the task must sleep first.
    pub(crate) fn request(&mut self, now: Instant) -> Option<Duration> {
        self.switch_to(Activity::Waiting, now);
        let gap = self.current.as_ref()?;
        gap.length.checked_sub(now - gap.start)
    }

    /// Returns whether the store may keep the write lock that it just acquired. If not, the caller must release the
    /// lock, so that other connections get a turn.
    ///
    /// `data_version` must read `PRAGMA data_version`, which changes when another connection commits. We use it to tell
    /// whether anyone used the previous turn.
    pub(crate) fn may_keep(
        &mut self,
        locked: Locked,
        now: Instant,
        wall_clock: SystemTime,
        data_version: impl FnOnce() -> Option<i64>,
    ) -> bool {
        let period = wall_clock.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() / PERIOD.as_secs();
        let is_new_period = std::mem::replace(&mut self.period, period) != period;
        self.current = match self.current.take() {
            _ if self.max_consecutive_gaps == 0 || self.load < BUSY_LOAD => None,
            _ if is_new_period => Some(Gap::first(locked, now, data_version())),
            Some(last) if last.number < self.max_consecutive_gaps => last.repeat_if_used(now, data_version()),
            _ => None,
        };
        if self.current.is_some() {
            return false;
        }
        self.switch_to(Activity::WritingSince(now), now);
        true
    }

    /// Notes that the task has ended its transaction, or has stopped waiting.
    pub(crate) fn finish(&mut self, now: Instant) {
        self.switch_to(Activity::IdleSince(now), now);
    }

    fn switch_to(&mut self, activity: Activity, now: Instant) {
        self.load = match std::mem::replace(&mut self.activity, activity) {
            Activity::Waiting => self.load,
            Activity::WritingSince(start) => (self.load + (now - start)).min(MAX_LOAD),
            Activity::IdleSince(start) => self.load.saturating_sub(now - start),
        };
    }
}

impl Gap {
    const fn first(locked: Locked, start: Instant, data_version: Option<i64>) -> Self {
        let length = match locked {
            Locked::AtOnce => GAP,
            Locked::AfterWaiting => GAP_AFTER_WAITING,
        };
        Self {
            start,
            length,
            number: 1,
            data_version,
        }
    }

    fn repeat_if_used(&self, start: Instant, data_version: Option<i64>) -> Option<Self> {
        (data_version != self.data_version).then_some(Self {
            start,
            length: self.length,
            number: self.number + 1,
            data_version,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MILLISECOND: Duration = Duration::from_millis(1);
    const BUSY_TIMEOUT: Duration = Duration::from_secs(5);
    const PERIODS: u32 = 10;

    /// A store on a simulated clock.
    struct Store {
        yielder: LockYielder,
        start: Instant,
        time: Duration,
        data_version: i64,
        others_write: bool,
    }

    impl Store {
        fn new(busy_timeout: Duration) -> Self {
            Self {
                yielder: LockYielder::new(busy_timeout),
                start: Instant::now(),
                time: Duration::ZERO,
                data_version: 0,
                others_write: false,
            }
        }

        fn now(&self) -> Instant {
            self.start + self.time
        }

        fn may_keep(&mut self, locked: Locked) -> bool {
            self.yielder
                .may_keep(locked, self.now(), UNIX_EPOCH + self.time, || Some(self.data_version))
        }

        /// Simulates 10 ms transactions separated by `idle`. Returns how long the store yielded the write lock, on
        /// average per `PERIOD`.
        fn work(&mut self, idle: Duration) -> Duration {
            let end = self.time + PERIODS * PERIOD + PERIOD / 2;
            let mut total = Duration::ZERO;
            while self.time < end {
                if let Some(gap) = self.yielder.request(self.now()) {
                    self.time += gap;
                    total += gap;
                    self.data_version += i64::from(self.others_write);
                }
                if self.may_keep(Locked::AtOnce) {
                    self.time += 10 * MILLISECOND;
                    self.yielder.finish(self.now());
                    self.time += idle;
                }
            }
            total / PERIODS
        }
    }

    #[test]
    fn only_a_busy_store_leaves_gaps() {
        let mut store = Store::new(BUSY_TIMEOUT);
        assert_eq!(store.work(MILLISECOND), GAP);
        store.time += MAX_LOAD;
        assert_eq!(store.work(10 * MILLISECOND), Duration::ZERO);
    }

    #[test]
    fn used_gaps_repeat_within_a_part_of_the_busy_timeout() {
        for (busy_timeout, gaps) in [(Duration::MAX, 5), (BUSY_TIMEOUT, 5), (8 * GAP, 2), (3 * GAP, 0)] {
            let mut store = Store::new(busy_timeout);
            store.others_write = true;
            assert_eq!(store.work(Duration::ZERO), gaps * GAP);
        }
    }

    #[test]
    fn busy_store_does_not_fill_the_gap_of_another_even_if_a_task_is_cancelled() {
        let mut store = Store::new(BUSY_TIMEOUT);
        store.work(Duration::ZERO);
        assert_eq!(store.yielder.request(store.now()), None);
        store.time += PERIOD;
        assert!(!store.may_keep(Locked::AfterWaiting));
        store.yielder.finish(store.now());
        assert_eq!(store.yielder.request(store.now()), Some(GAP_AFTER_WAITING));
    }
}
