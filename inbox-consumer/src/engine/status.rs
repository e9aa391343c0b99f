//! [`Status`], and [`LiveStatus`], which reads it while a consumer runs.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::engine::options::{Options, YEAR};

/// A consumer is stuck if a handler, or its loop, is this much past the handler's time limit.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// What a [`Consumer`](crate::Consumer) or a [`Relay`](crate::Relay) is doing.
///
/// A server is unavailable from the first request that fails, or has no answer for five seconds, until one works again. A part
/// that has nothing to do keeps asking, so it notices an outage too. If both servers are unavailable, the status names the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Status {
    /// The store or the broker has not answered yet.
    #[default]
    Starting,
    /// It processes messages, or waits for some.
    Working,
    /// Another consumer of an ordered subscription is active.
    StandingBy,
    /// An operator has [paused](inbox_core::Inbox::pause) the group. No handler runs, and none starts.
    Paused,
    /// It waits for its store, or for one of the shards. The store may also be locked, or out of connections.
    StoreUnavailable,
    /// It waits for its broker. A relay only knows that when it has something to publish.
    BrokerUnavailable,
    /// A handler blocks its thread, ten seconds past its [time limit](crate::Consumer::handler_timeout).
    Stuck,
    /// Its shutdown has begun.
    Stopping,
    /// It has ended, or was dropped.
    Stopped,
}

impl Status {
    /// Returns whether it does what it should, for a readiness probe. That includes a pause, and standing by.
    pub const fn is_ready(self) -> bool {
        matches!(self, Self::Working | Self::StandingBy | Self::Paused)
    }

    /// Returns `false` if only a restart helps, for a liveness probe. A restart does not help in an outage.
    pub const fn is_alive(self) -> bool {
        !matches!(self, Self::Stuck | Self::Stopped)
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Starting => "starting",
            Self::Working => "working",
            Self::StandingBy => "standing by",
            Self::Paused => "paused",
            Self::StoreUnavailable => "the store is unavailable",
            Self::BrokerUnavailable => "the broker is unavailable",
            Self::Stuck => "stuck",
            Self::Stopping => "stopping",
            Self::Stopped => "stopped",
        })
    }
}

/// Reads the [`Status`] of a consumer while it runs. That sends no request to a server.
#[derive(Debug, Clone, Default)]
pub struct LiveStatus(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    status: Status,
    /// Whether it has no message, and the store had none that is due.
    is_idle: bool,
    /// When the loop has last reported.
    reported_at: Option<Instant>,
    /// When the running calls of the application's code began, oldest first.
    calls: BTreeMap<u64, Instant>,
    last_call_id: u64,
    stuck_after: Duration,
    shutdown_timeout: Duration,
}

impl LiveStatus {
    /// Returns the current status.
    pub fn get(&self) -> Status {
        let state = self.0.lock();
        let mut heartbeats = state.reported_at.iter().chain(state.calls.values().next());
        if heartbeats.any(|time| time.elapsed() > state.stuck_after) {
            return Status::Stuck;
        }
        state.status
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.0.lock().is_idle
    }

    /// Returns whether the application's code runs, which it still can after the consumer has ended.
    #[cfg(feature = "service")]
    pub(crate) fn has_calls(&self) -> bool {
        !self.0.lock().calls.is_empty()
    }

    #[cfg(feature = "service")]
    pub(crate) fn shutdown_timeout(&self) -> Duration {
        self.0.lock().shutdown_timeout
    }

    pub(crate) fn set_shutdown_timeout(&self, timeout: Duration) {
        self.0.lock().shutdown_timeout = timeout;
    }

    /// The status is [`Status::Stopped`] once the result is dropped.
    pub(crate) fn run(&self, options: &Options) -> RunningGuard {
        self.0.lock().stuck_after = options.max_timeout().min(YEAR) + GRACE_PERIOD;
        self.set_shutdown_timeout(options.shutdown_timeout);
        RunningGuard(self.clone())
    }

    /// Takes the report of the consumer's loop, which comes several times per second until the shutdown.
    pub(crate) fn report(&self, status: Status, is_idle: bool, now: Instant) {
        let mut state = self.0.lock();
        (state.status, state.is_idle) = (status, is_idle);
        state.reported_at = (!matches!(status, Status::Stopping | Status::Stopped)).then_some(now);
    }

    /// Notes a call of the application's code, until the result is dropped.
    pub(crate) fn track_call(&self) -> CallGuard<'_> {
        let state = &mut *self.0.lock();
        state.last_call_id += 1;
        state.calls.insert(state.last_call_id, Instant::now());
        CallGuard(self, state.last_call_id)
    }
}

pub(crate) struct RunningGuard(LiveStatus);

impl Drop for RunningGuard {
    fn drop(&mut self) {
        self.0.report(Status::Stopped, false, Instant::now());
    }
}

pub(crate) struct CallGuard<'s>(&'s LiveStatus, u64);

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        self.0.0.lock().calls.remove(&self.1);
    }
}
