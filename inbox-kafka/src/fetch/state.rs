//! [`ConsumerState`] holds the assignment, health and lifecycle phase that the broker shares with its background
//! threads.

use std::thread;
use std::time::{Duration, Instant};

use inbox_core::{Error, ErrorKind, Result};
use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

use super::health::Health;
use crate::delivery::assignment::Assignment;
use crate::error::Failure;

/// State shared between the broker and its background threads. These locks are never held across a call to the Kafka
/// client, so async code can take them without blocking on the network.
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
    /// Wakes the polling thread when it is waiting for buffer space in `assignment`.
    pub(crate) is_running_low: Condvar,
}

/// The broker's lifecycle phase, which tells the background threads when to start and stop.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// The application has not fetched yet, so we have not joined the group. An instance that cannot reach its database
    /// never starts fetching, and so takes no partitions away from healthy instances.
    #[default]
    Unused,
    Running,
    /// The broker was dropped without `close`, for example during a panic. We do not record a clean stop in Kafka, so
    /// the next owner of our partitions assumes that we crashed.
    Abandoned,
    Closed,
}

impl ConsumerState {
    /// Moves to the `next` phase, unless the broker is already in a later one.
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

    /// Sleeps for `time`, waking early if the broker stops. Returns whether the broker is still running.
    pub(crate) fn keeps_running_for(&self, time: Duration) -> bool {
        let mut phase = self.phase.lock();
        self.has_advanced
            .wait_while_for(&mut phase, |phase| *phase == Phase::Running, time);
        *phase == Phase::Running
    }

    /// Records a failure, which starts or extends an outage, and logs a rate-limited warning.
    pub(crate) fn fail(&self, failure: Failure) {
        let now = Instant::now();
        let mut health = self.health.lock();
        health.fail(failure, now);
        let warning = health.due_warning(now);
        drop(health);
        if let Some(error) = warning {
            warn_of_outage(&error);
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

/// Logs the error of an ongoing outage.
pub(super) fn warn_of_outage(error: &Error) {
    tracing::warn!(
        code = match error.kind() {
            ErrorKind::Denied => "kafka_access_denied",
            ErrorKind::InvalidInput => "kafka_settings_rejected",
            _ => "kafka_consumer_failing",
        },
        %error,
        help = "`error` gives the cause and what to do. This repeats every 10 seconds until the consumer recovers.",
        "cannot read from Kafka or commit offsets; messages may be delayed or redelivered, but are still deduplicated"
    );
}
