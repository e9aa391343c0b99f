//! [`Throttle`]: runs fewer transactions at once while conflicts waste too much of their time.
//!
//! It uses additive increase and multiplicative decrease (AIMD), as TCP does.
//!
//! The throttle keeps a time budget. Conflict-free transactions add to it and conflicts draw from it, so rare conflicts
//! change nothing. Once the budget is exhausted, each conflict halves the concurrency limit. While there is budget
//! left, the limit grows by one after every `limit` conflict-free transactions. A conflict at a limit of one must be
//! with another process, so the consumer backs off briefly to leave the rows to that process.
//!
//! Only transactions are limited. Pre-transaction steps still run on all workers.

use std::pin::pin;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

use crate::engine::options::Options;

/// A conflict costs this multiple of its transaction's duration, which limits conflicts to a fifth of the total time.
const CONFLICT_COST_FACTOR: f64 = 4.0;

/// The budget is capped at this many seconds per allowed concurrent transaction, so that we react quickly to contention
/// after a long quiet period.
const MAX_CREDIT_SECS: f64 = 2.0;

/// The budget can go negative by at most this many seconds, so that concurrency recovers quickly after long contention.
const MAX_DEBT_SECS: f64 = 4.0;

/// At a limit of one, a conflict causes a backoff of this multiple of the cost that the budget could not cover. That is
/// enough for eight competing processes.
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
    /// How many running transactions exceed a lowered limit. That many permits are discarded instead of returned to the
    /// semaphore.
    excess: usize,
    /// How often the limit was lowered. A transaction that began before the latest decrease cannot trigger another.
    decreases: u64,
    /// The number of conflict-free transactions since the limit last changed.
    success_streak: usize,
    /// The remaining time budget for conflicts, in seconds. Can be negative.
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
    /// Releases the permit of a conflict-free transaction, and adds its duration to the budget.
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

    /// Charges the conflict to the budget, halving the limit if necessary. Returns how long to back off.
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
