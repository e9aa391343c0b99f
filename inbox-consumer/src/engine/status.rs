//! [`Status`], and [`LiveStatus`], which reads it while a consumer runs.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::engine::options::{Options, YEAR};

/// A consumer counts as stuck if a call into application code outlasts the longest handler timeout by this much. It
/// also counts as stuck if its main loop is silent for that long.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// What a [`Consumer`](crate::Consumer) or a [`Relay`](crate::Relay) is doing.
///
/// The store or broker counts as unavailable from the first request that fails or gets no response for five seconds,
/// until a request succeeds again. An idle consumer keeps sending requests, so it notices outages too. If both are
/// unavailable, the status is `StoreUnavailable`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Status {
    /// The store or the broker has not responded yet.
    #[default]
    Starting,
    /// The consumer is processing messages or waiting for new ones.
    Working,
    /// Another consumer of an ordered subscription is active.
    StandingBy,
    /// An operator has [paused](inbox_core::Inbox::pause) the group. No handler runs, and none starts.
    Paused,
    /// The consumer is waiting for its store, or for one of its shards. The store may be down, locked or out of
    /// connections.
    StoreUnavailable,
    /// The consumer is waiting for its broker. A relay detects this only when it has something to publish.
    BrokerUnavailable,
    /// A handler is still blocking its thread ten seconds after the longest [timeout](crate::Consumer::handler_timeout)
    /// of any route, or the consumer has been unresponsive for that long.
    Stuck,
    /// The consumer is shutting down.
    Stopping,
    /// The consumer has exited or was dropped.
    Stopped,
}

impl Status {
    /// Returns whether a readiness probe should pass: the consumer is working, paused or standing by.
    pub const fn is_ready(self) -> bool {
        matches!(self, Self::Working | Self::StandingBy | Self::Paused)
    }

    /// Returns whether a liveness probe should pass. An outage does not fail the probe, because a restart would not
    /// help.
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

/// Reads the [`Status`] of a running consumer, without sending a request to any server.
#[derive(Debug, Clone, Default)]
pub struct LiveStatus(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    status: Status,
    /// Whether the consumer holds no messages, and the store had none due when last polled.
    is_idle: bool,
    /// When the main loop last reported its status.
    reported_at: Option<Instant>,
    /// The start times of the calls into application code that are still running, oldest first.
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

    /// Returns whether any application code is still running, which is possible even after the consumer has exited.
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

    /// Called when the consumer starts running. Dropping the returned guard sets the status to [`Status::Stopped`].
    pub(crate) fn run(&self, options: &Options) -> RunningGuard {
        self.0.lock().stuck_after = options.max_timeout().min(YEAR) + GRACE_PERIOD;
        self.set_shutdown_timeout(options.shutdown_timeout);
        RunningGuard(self.clone())
    }

    /// Records the current status. The main loop calls this several times per second until shutdown, so it doubles as a
    /// heartbeat.
    pub(crate) fn report(&self, status: Status, is_idle: bool, now: Instant) {
        let mut state = self.0.lock();
        (state.status, state.is_idle) = (status, is_idle);
        state.reported_at = (!matches!(status, Status::Stopping | Status::Stopped)).then_some(now);
    }

    /// Tracks a call into application code until the returned guard is dropped, to detect stuck handlers.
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
