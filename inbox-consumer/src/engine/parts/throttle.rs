//! [`Throttle`]: runs fewer transactions at once while conflicts waste too much of their time.
//!
//! It uses additive increase and multiplicative decrease (AIMD), as TCP does.
//!
//! Transactions without a conflict earn time, and conflicts spend it. So rare conflicts change nothing. When the time is used
//! up, each conflict halves the number of transactions, which then grows by one per round while there is time left. If even a
//! single transaction conflicts, its rivals are in other processes, and the consumer leaves the rows to them for a moment.
//!
//! Only transactions are limited. The steps before them still run on all workers.

use std::pin::pin;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

use crate::engine::options::Options;

/// A conflict spends this many times the duration of its transaction, so conflicts get a fifth of the total time.
const CONFLICT_COST_FACTOR: f64 = 4.0;

/// Each transaction that may run saves up at most this many seconds. So contention is noticed soon after a long calm.
const MAX_CREDIT_SECS: f64 = 2.0;

/// The debt is at most this many seconds. So the workers return soon after a long contention.
const MAX_DEBT_SECS: f64 = 4.0;

/// A single transaction rests for this many times the time that its conflict could not pay. That is enough for eight processes.
const BACKOFF_FACTOR: f64 = 8.0;
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// If no transaction has begun for this long while others wait, one more may run. Otherwise, a slow handler would stop them all.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The limit of one shard.
pub(crate) struct Throttle {
    permits: Semaphore,
    state: Mutex<State>,
    max_backoff: Duration,
}

struct State {
    workers: usize,
    /// From 1 to `workers`.
    limit: usize,
    /// How many running transactions are above the limit. Their permits are not returned.
    excess: usize,
    /// How often the limit was lowered. A conflict that began before says nothing about the new limit.
    decreases: u64,
    /// The transactions without a conflict since the limit has changed.
    success_streak: usize,
    /// The time that conflicts may still waste, in seconds.
    balance: f64,
    last_start: Instant,
}

/// The permission to run a transaction.
pub(crate) struct ThrottlePermit<'t> {
    throttle: &'t Throttle,
    started_at: Instant,
    decreases: u64,
    is_alone: bool,
}

impl Throttle {
    pub(crate) fn new(options: &Options) -> Self {
        let workers = options.concurrency.min(Semaphore::MAX_PERMITS);
        let state = State {
            workers,
            limit: workers,
            excess: 0,
            decreases: 0,
            success_streak: 0,
            balance: 0.0,
            last_start: Instant::now(),
        };
        Self {
            permits: Semaphore::new(workers),
            state: Mutex::new(state),
            max_backoff: options.wait_mode.apply(MAX_BACKOFF),
        }
    }

    /// Waits until a transaction may begin. Cancel safe.
    pub(crate) async fn acquire(&self) -> ThrottlePermit<'_> {
        match self.permits.try_acquire() {
            Ok(permit) => permit.forget(),
            Err(_) => Box::pin(self.wait()).await,
        }
        let (started_at, mut state) = (Instant::now(), self.state.lock());
        state.last_start = started_at;
        ThrottlePermit {
            throttle: self,
            started_at,
            decreases: state.decreases,
            is_alone: state.limit == 1,
        }
    }

    async fn wait(&self) {
        let mut acquire = pin!(self.permits.acquire());
        loop {
            // Nothing closes the semaphore.
            if let Ok(Ok(permit)) = timeout(STALL_TIMEOUT, &mut acquire).await {
                return permit.forget();
            }
            let mut state = self.state.lock();
            if state.last_start.elapsed() >= STALL_TIMEOUT {
                state.last_start = Instant::now();
                self.increase_limit(&mut state);
            }
        }
    }

    fn increase_limit(&self, state: &mut State) {
        if state.limit < state.workers {
            (state.limit, state.success_streak) = (state.limit + 1, 0);
            self.add_permit(state);
        }
    }

    fn halve_limit(&self, state: &mut State) {
        let reduction = state.limit / 2;
        state.excess += reduction - self.permits.forget_permits(reduction);
        (state.limit, state.success_streak, state.decreases) = (state.limit - reduction, 0, state.decreases + 1);
    }

    fn add_permit(&self, state: &mut State) {
        match state.excess.checked_sub(1) {
            Some(excess) => state.excess = excess,
            None => self.permits.add_permits(1),
        }
    }
}

impl ThrottlePermit<'_> {
    /// Ends a transaction that no other one has disturbed.
    pub(crate) fn end_without_conflict(self) {
        let mut state = self.throttle.state.lock();
        let max_credit = MAX_CREDIT_SECS * f64::from(u32::try_from(state.limit).unwrap_or(u32::MAX));
        state.balance = max_credit.min(state.balance + self.started_at.elapsed().as_secs_f64());
        state.success_streak = state.success_streak.saturating_add(1);
        if state.balance >= 0.0 && state.success_streak >= state.limit {
            self.throttle.increase_limit(&mut state);
        }
    }

    /// Ends a transaction that has conflicted. No other one takes its place while it rests.
    pub(crate) async fn end_in_conflict(self) {
        let backoff = self.charge_conflict();
        if !backoff.is_zero() {
            sleep(backoff).await;
        }
    }

    /// Returns how long to rest.
    fn charge_conflict(&self) -> Duration {
        let mut state = self.throttle.state.lock();
        let cost = CONFLICT_COST_FACTOR * self.started_at.elapsed().as_secs_f64();
        let unpaid = cost - state.balance.clamp(0.0, cost);
        if self.is_alone {
            state.balance -= cost - unpaid;
            return Duration::from_secs_f64(BACKOFF_FACTOR * unpaid).min(self.throttle.max_backoff);
        }
        state.balance = (state.balance - cost).max(-MAX_DEBT_SECS);
        if unpaid > 0.0 && self.decreases == state.decreases {
            self.throttle.halve_limit(&mut state);
        }
        Duration::ZERO
    }
}

impl Drop for ThrottlePermit<'_> {
    fn drop(&mut self) {
        self.throttle.add_permit(&mut self.throttle.state.lock());
    }
}
