//! [`Shared`]: what the broker and its polling thread have in common.

use inbox_core::Error;
use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

use crate::assignment::Assignment;

/// No lock is held during a call to the client, so async code never waits for Kafka when it takes one.
#[derive(Debug, Default)]
pub(crate) struct Shared {
    pub(crate) assignment: Mutex<Assignment>,
    phase: Mutex<Phase>,
    has_advanced: Condvar,
    /// The latest retryable error that no fetch has returned yet.
    pub(crate) trouble: Mutex<Option<Error>>,
    /// Set while Kafka is unreachable or refuses commits. Every fetch without messages returns it.
    pub(crate) outage: Mutex<Option<Error>>,
    /// Wakes a waiting fetch.
    pub(crate) has_messages: Notify,
}

/// What the broker wants from the thread.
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

impl Shared {
    /// Enters a phase, unless a later one has begun.
    pub(crate) fn advance_to(&self, next: Phase) {
        let mut phase = self.phase.lock();
        *phase = next.max(*phase);
        self.has_advanced.notify_one();
    }

    pub(crate) fn block_while_unused(&self) {
        self.has_advanced
            .wait_while(&mut self.phase.lock(), |phase| *phase == Phase::Unused);
    }

    pub(crate) fn phase(&self) -> Phase {
        *self.phase.lock()
    }
}
