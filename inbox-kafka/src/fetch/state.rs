//! [`ConsumerState`]: the partitions, the health and the phase, which the broker shares with its threads.

use std::thread;
use std::time::{Duration, Instant};

use inbox_core::{Error, ErrorKind, Result};
use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

use super::health::Health;
use crate::delivery::assignment::Assignment;
use crate::error::Failure;

/// No lock is held during a call to the client, so async code never waits for Kafka when it takes one.
#[derive(Debug, Default)]
pub(crate) struct ConsumerState {
    pub(crate) assignment: Mutex<Assignment>,
    phase: Mutex<Phase>,
    has_advanced: Condvar,
    pub(crate) health: Mutex<Health>,
    /// When the latest fetch began.
    pub(crate) fetched_at: Mutex<Option<Instant>>,
    /// Wakes a waiting fetch.
    pub(crate) has_messages: Notify,
    /// Wakes the thread that waits for room in the buffer of `assignment`.
    pub(crate) is_running_low: Condvar,
}

/// What the broker wants from the threads.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// Nothing was fetched yet. A process that cannot reach its store must not take partitions from others.
    #[default]
    Unused,
    Running,
    /// Dropped without being closed, for example by a panic. This counts as a crash.
    Abandoned,
    Closed,
}

impl ConsumerState {
    /// Enters a phase, unless a later one has begun.
    pub(crate) fn advance_to(&self, next: Phase) {
        let mut phase = self.phase.lock();
        if next > *phase {
            *phase = next;
            self.has_advanced.notify_all();
        }
    }

    pub(crate) fn block_while_unused(&self) {
        self.has_advanced
            .wait_while(&mut self.phase.lock(), |phase| *phase == Phase::Unused);
    }

    /// Blocks for `time`, or until the broker stops. Returns whether it still runs.
    pub(crate) fn keeps_running_for(&self, time: Duration) -> bool {
        let mut phase = self.phase.lock();
        self.has_advanced
            .wait_while_for(&mut phase, |phase| *phase == Phase::Running, time);
        *phase == Phase::Running
    }

    /// Begins or prolongs an outage.
    pub(crate) fn fail(&self, failure: Failure) {
        let now = Instant::now();
        let mut health = self.health.lock();
        health.fail(failure, now);
        let warning = health.due_warning(now);
        drop(health);
        if let Some(error) = warning {
            tracing::warn!("{error}");
        }
    }

    pub(crate) fn phase(&self) -> Phase {
        *self.phase.lock()
    }
}

pub(crate) fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> Result<()> {
    let thread = thread::Builder::new().name(name.into()).spawn(work);
    let failure = |error| Error::new(ErrorKind::Broker, "cannot start a thread for Kafka").with_source(error);
    thread.map(drop).map_err(failure)
}
