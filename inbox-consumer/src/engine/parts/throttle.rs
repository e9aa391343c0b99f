//! [`Throttle`]: runs fewer transactions at once while conflicts between them waste too much time.
//!
//! It uses additive increase and multiplicative decrease (AIMD), as TCP does.
//!
//! The throttle keeps a budget of time that conflicts may waste. Each transaction without a conflict adds to the
//! budget, and each conflict subtracts from it. Rare conflicts therefore change nothing.
//!
//! - If the budget cannot cover a conflict, we halve the concurrency limit.
//! - While there is budget left, we raise the limit by one after every `limit` transactions without a conflict.
//! - At a limit of one, a conflict must be with another process. We back off briefly to let that process finish.
//!
//! The limit applies only to transactions. Application hooks that run before the transaction still use all workers.

use std::pin::pin;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

use crate::engine::options::Options;

/// One second spent in a conflicting transaction cancels out this many seconds of conflict-free transactions. With a
/// factor of 4, we start to throttle once conflicts take more than a fifth of all transaction time.
const CONFLICT_COST_FACTOR: f64 = 4.0;

/// Conflict-free transactions build up a budget of time that conflicts may waste before we throttle. This caps the
/// budget, in seconds per allowed concurrent transaction. Without a cap, we would react slowly to contention after a
/// long quiet period.
const MAX_CREDIT_SECS: f64 = 2.0;

/// Conflicts can overdraw their time budget by at most this many seconds. Conflict-free transactions must repay the
/// debt before we raise concurrency again, so an unbounded debt would delay the recovery.
const MAX_DEBT_SECS: f64 = 4.0;

/// Scales the backoff after a conflict when we are already down to one transaction at a time. We sleep for this
/// multiple of the amount by which the conflict exceeded our time budget for conflicts. A factor of 8 leaves enough
/// time for eight competing processes.
const BACKOFF_FACTOR: f64 = 8.0;
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// If transactions are waiting and none has started for this long, we raise the limit by one. Otherwise, one slow
/// handler would block them all.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Limits the concurrent transactions of one shard.
pub(crate) struct Throttle {
    permits: Semaphore,
    state: Mutex<State>,
    max_backoff: Duration,
}

struct State {
    workers: usize,
    /// From 1 to `workers`.
    limit: usize,
    /// How many running transactions exceed the limit, because it was lowered after they began. When these transactions
    /// end, their permits are discarded instead of returned to the semaphore.
    excess: usize,
    /// How many times the limit has been lowered. We use this to recognize a transaction that began under an older,
    /// higher limit. Its conflict says nothing about the current limit, so it must not lower the limit again.
    decreases: u64,
    /// The number of conflict-free transactions since the limit last changed.
    success_streak: usize,
    /// How many more seconds conflicts may waste before we lower the limit. Can be negative.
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
    /// Releases the permit of a transaction that had no conflict. Adds the transaction's duration to the time that
    /// future conflicts may waste, and may raise the concurrency limit.
    pub(crate) fn end_without_conflict(self) {
        let mut state = self.throttle.state.lock();
        let max_credit = MAX_CREDIT_SECS * f64::from(u32::try_from(state.limit).unwrap_or(u32::MAX));
        state.balance = max_credit.min(state.balance + self.started_at.elapsed().as_secs_f64());
        state.success_streak = state.success_streak.saturating_add(1);
        if state.balance >= 0.0 && state.success_streak >= state.limit {
            self.throttle.increase_limit(&mut state);
        }
    }

    /// Releases the permit of a transaction that conflicted. The permit is held during any backoff, so that no other
    /// transaction starts in its place.
    pub(crate) async fn end_in_conflict(self) {
        let backoff = self.charge_conflict();
        if !backoff.is_zero() {
            sleep(backoff).await;
        }
    }

    /// Subtracts this conflict's cost from the time that conflicts may waste. If too little time was left, halves the
    /// concurrency limit, or asks for a backoff if the limit is already one. Returns the backoff, which may be zero.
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
