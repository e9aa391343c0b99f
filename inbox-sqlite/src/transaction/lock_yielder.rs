//! [`LockYielder`], which makes a busy store periodically yield the write lock to other connections.
//!
//! SQLite does not queue waiters for the write lock, and does not report whether there are any. A waiting connection
//! polls every 100 ms, so it rarely hits the moment between two of our transactions, and would starve. A busy store
//! therefore leaves a *gap* once per period, during which it does not take the lock. Periods are aligned to the wall
//! clock, because two stores on one file would otherwise fill each other's gaps.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// How often a busy store yields the lock. Two periods fit into the default five-second busy timeout of sqlx and
/// rusqlite.
const PERIOD: Duration = Duration::from_secs(2);

/// How long the store yields the lock. Longer than SQLite's 100 ms polling interval, so every waiter gets an attempt.
const GAP: Duration = Duration::from_millis(125);

/// A shorter gap for a store that had to wait for the lock. It resumes before the store that held the lock, so that the
/// two alternate.
const GAP_AFTER_WAITING: Duration = Duration::from_millis(105);

/// The maximum number of back-to-back gaps. Waiters also compete with each other, so we yield the lock again whenever
/// another connection wrote during the last gap.
const MAX_CONSECUTIVE_GAPS: u32 = 5;

/// Limits back-to-back gaps to this fraction (1/n) of the busy timeout, because our own tasks also wait during a gap.
const TIMEOUT_DIVISOR: u32 = 4;

/// The `load` at which a store starts to yield the lock. Below it, other connections find the lock free often enough.
const BUSY_LOAD: Duration = Duration::from_millis(500);
const MAX_LOAD: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct LockYielder {
    /// 0, the default, disables yielding.
    max_consecutive_gaps: u32,
    /// Time spent holding the write lock minus time spent idle, clamped to between zero and `MAX_LOAD`. Time spent
    /// waiting for the lock counts as neither.
    load: Duration,
    activity: Activity,
    period: u64,
    /// The current gap. It is stored here rather than in the waiting task, so that the next task finishes the gap if
    /// that task is cancelled.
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

    /// Notes that a task wants the write lock. If a gap is in progress, returns how long the task must sleep first.
    pub(crate) fn request(&mut self, now: Instant) -> Option<Duration> {
        self.switch_to(Activity::Waiting, now);
        let gap = self.current.as_ref()?;
        gap.length.checked_sub(now - gap.start)
    }

    /// Returns whether the store may keep the write lock that it just acquired. If not, a gap starts, and the caller
    /// must release the lock.
    ///
    /// `data_version` reads `PRAGMA data_version`, which changes when another connection commits.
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

        /// Simulates 10 ms transactions separated by `idle`, and returns the average gap time per period.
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
