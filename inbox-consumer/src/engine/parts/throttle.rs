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
const PRICE: f64 = 4.0;

/// Each transaction that may run saves up at most this many seconds. So contention is noticed soon after a long calm.
const MOST_SAVED: f64 = 2.0;

/// The debt is at most this many seconds. So the workers return soon after a long contention.
const MOST_OWED: f64 = 4.0;

/// A single transaction rests for this many times the time that its conflict could not pay. That is enough for eight processes.
const REST: f64 = 8.0;
const LONGEST_REST: Duration = Duration::from_secs(1);

/// If no transaction has begun for this long while others wait, one more may run. Otherwise, a slow handler would stop them all.
const STALL: Duration = Duration::from_secs(1);

/// The limit of one shard.
pub(crate) struct Throttle {
    permits: Semaphore,
    state: Mutex<State>,
    longest_rest: Duration,
}

struct State {
    workers: usize,
    /// From 1 to `workers`.
    limit: usize,
    /// How many running transactions are above the limit. Their permits are not returned.
    excess: usize,
    /// How often the limit was lowered. A conflict that began before says nothing about the new limit.
    cuts: u64,
    /// The transactions without a conflict since the limit has changed.
    calm: usize,
    /// The time that conflicts may still waste, in seconds.
    balance: f64,
    last_begin: Instant,
}

/// The permission to run a transaction.
pub(crate) struct Pass<'t> {
    throttle: &'t Throttle,
    began: Instant,
    cuts: u64,
    is_alone: bool,
}

impl Throttle {
    pub(crate) fn new(options: &Options) -> Self {
        let workers = options.concurrency.min(Semaphore::MAX_PERMITS);
        let state = State {
            workers,
            limit: workers,
            excess: 0,
            cuts: 0,
            calm: 0,
            balance: 0.0,
            last_begin: Instant::now(),
        };
        Self {
            permits: Semaphore::new(workers),
            state: Mutex::new(state),
            longest_rest: options.patience.of(LONGEST_REST),
        }
    }

    /// Waits until a transaction may begin. Cancel safe.
    pub(crate) async fn enter(&self) -> Pass<'_> {
        match self.permits.try_acquire() {
            Ok(permit) => permit.forget(),
            Err(_) => Box::pin(self.wait()).await,
        }
        let (began, mut state) = (Instant::now(), self.state.lock());
        state.last_begin = began;
        Pass {
            throttle: self,
            began,
            cuts: state.cuts,
            is_alone: state.limit == 1,
        }
    }

    async fn wait(&self) {
        let mut acquire = pin!(self.permits.acquire());
        loop {
            // Nothing closes the semaphore.
            if let Ok(Ok(permit)) = timeout(STALL, &mut acquire).await {
                return permit.forget();
            }
            let mut state = self.state.lock();
            if state.last_begin.elapsed() >= STALL {
                state.last_begin = Instant::now();
                self.raise(&mut state);
            }
        }
    }

    fn raise(&self, state: &mut State) {
        if state.limit < state.workers {
            (state.limit, state.calm) = (state.limit + 1, 0);
            self.add_permit(state);
        }
    }

    fn halve(&self, state: &mut State) {
        let fewer = state.limit / 2;
        state.excess += fewer - self.permits.forget_permits(fewer);
        (state.limit, state.calm, state.cuts) = (state.limit - fewer, 0, state.cuts + 1);
    }

    fn add_permit(&self, state: &mut State) {
        match state.excess.checked_sub(1) {
            Some(excess) => state.excess = excess,
            None => self.permits.add_permits(1),
        }
    }
}

impl Pass<'_> {
    /// Ends a transaction that no other one has disturbed.
    pub(crate) fn end_without_conflict(self) {
        let mut state = self.throttle.state.lock();
        let most = MOST_SAVED * f64::from(u32::try_from(state.limit).unwrap_or(u32::MAX));
        state.balance = most.min(state.balance + self.began.elapsed().as_secs_f64());
        state.calm = state.calm.saturating_add(1);
        if state.balance >= 0.0 && state.calm >= state.limit {
            self.throttle.raise(&mut state);
        }
    }

    /// Ends a transaction that has conflicted. No other one takes its place while it rests.
    pub(crate) async fn end_in_conflict(self) {
        let rest = self.pay();
        if !rest.is_zero() {
            sleep(rest).await;
        }
    }

    /// Returns how long to rest.
    fn pay(&self) -> Duration {
        let mut state = self.throttle.state.lock();
        let price = PRICE * self.began.elapsed().as_secs_f64();
        let unpaid = price - state.balance.clamp(0.0, price);
        if self.is_alone {
            state.balance -= price - unpaid;
            return Duration::from_secs_f64(REST * unpaid).min(self.throttle.longest_rest);
        }
        state.balance = (state.balance - price).max(-MOST_OWED);
        if unpaid > 0.0 && self.cuts == state.cuts {
            self.throttle.halve(&mut state);
        }
        Duration::ZERO
    }
}

impl Drop for Pass<'_> {
    fn drop(&mut self) {
        self.throttle.add_permit(&mut self.throttle.state.lock());
    }
}
