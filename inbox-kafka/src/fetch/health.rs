//! [`Health`] tracks whether the consumer is working and, if not, which error to report.
//!
//! librdkafka reports many errors only once, and never signals recovery. We therefore treat every error as the start of
//! an outage that lasts until three conditions hold: the [fault monitor](crate::fetch::fault_monitor) has found no
//! problem, Kafka has accepted a commit, and a quiet period has passed without errors.

use std::time::{Duration, Instant};

use inbox_core::{Error, ErrorKind};

use crate::error::Failure;

/// How long no error must occur before an outage can end. librdkafka retries rejected requests more often than this, so
/// a persistent error recurs in time.
const ERROR_FREE_TIME: Duration = Duration::from_secs(3);

/// Replaces [`ERROR_FREE_TIME`] for a member without partitions. That member has no commit to prove its health with,
/// and may still be waiting for the response to its join request.
const ERROR_FREE_TIME_WITHOUT_PARTITIONS: Duration = Duration::from_secs(30);

/// How long a non-retryable error, such as an authentication failure, must persist before it can stop a starting
/// consumer. librdkafka also reports a connection dropped during the handshake as an authentication failure.
const REJECTION_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Minimum interval between log warnings during one outage.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct Health {
    state: State,
    /// Start of the current error-free period: the latest error or client start. `None` while the consumer is healthy.
    quiet_since: Option<Instant>,
    /// Start time of the fault monitor's latest successful inspection.
    inspected_at: Option<Instant>,
    /// Whether Kafka has ever accepted this consumer.
    has_worked: bool,
}

#[derive(Debug, Default)]
enum State {
    #[default]
    Starting,
    Working,
    Failing {
        /// The error that fetches return when they have no messages.
        error: Error,
        /// The latest [`Failure::Cause`] of this outage, kept so that later generic errors do not hide it.
        cause: Option<Error>,
        began_at: Instant,
        warned_at: Option<Instant>,
    },
}

impl Health {
    pub(crate) const fn is_starting(&self) -> bool {
        matches!(self.state, State::Starting)
    }

    pub(crate) const fn is_working(&self) -> bool {
        matches!(self.state, State::Working)
    }

    /// Returns the error that an empty fetch should fail with, or `None` if there is no outage.
    pub(crate) fn error(&self, now: Instant) -> Option<Error> {
        let State::Failing { error, began_at, .. } = &self.state else {
            return None;
        };
        // A non-retryable error can stop the consumer, so we pass it on only at startup, after the grace period. If the
        // consumer has worked before, its settings are correct and the rejecting node may just be restarting.
        if error.is_retryable() || (!self.has_worked && now >= *began_at + REJECTION_GRACE_PERIOD) {
            return Some(error.clone());
        }
        Some(Error::new(ErrorKind::Unavailable, error.to_string()))
    }

    /// Restarts the error-free period that must pass before the consumer counts as healthy, as if an error had just
    /// occurred.
    pub(crate) fn restart_quiet_period(&mut self, now: Instant) {
        self.quiet_since = Some(now);
    }

    pub(crate) const fn record_join(&mut self) {
        self.has_worked = true;
    }

    pub(crate) fn record_passed_inspection(&mut self, began: Instant) {
        self.inspected_at = Some(began);
    }

    pub(crate) fn fail(&mut self, failure: Failure, now: Instant) {
        let (cause, began_at, warned_at) = match &mut self.state {
            State::Failing {
                cause,
                began_at,
                warned_at,
                ..
            } => (cause.take(), *began_at, *warned_at),
            _ => (None, now, None),
        };
        let (error, cause) = match (failure, cause) {
            (Failure::Cause(error), _) => (error.clone(), Some(error)),
            (Failure::Symptom(error), None) => (error, None),
            (Failure::Symptom(error), Some(cause)) => {
                let both = Error::new(cause.kind(), format!("{cause}. After that: {error}"));
                (both, Some(cause))
            }
        };
        self.state = State::Failing {
            error,
            cause,
            began_at,
            warned_at,
        };
        self.quiet_since = Some(now);
    }

    /// Returns whether a successful probe commit is the only condition still missing to mark the consumer healthy.
    pub(crate) fn needs_probe(&self, now: Instant, has_partitions: bool) -> bool {
        let quiet = if has_partitions || self.is_starting() {
            ERROR_FREE_TIME
        } else {
            ERROR_FREE_TIME_WITHOUT_PARTITIONS
        };
        let has_joined_at_once = self.is_starting() && self.has_worked;
        let is_quiet = |since| self.inspected_at > Some(since) && now >= since + quiet;
        has_joined_at_once || self.quiet_since.is_some_and(is_quiet)
    }

    /// Records that Kafka accepted a commit for all partitions. Marks the consumer healthy if the other conditions
    /// still hold.
    pub(crate) fn record_successful_probe(&mut self, now: Instant, has_partitions: bool) {
        if self.needs_probe(now, has_partitions) {
            self.state = State::Working;
            self.quiet_since = None;
            self.has_worked = true;
        }
    }

    /// Returns the outage's error if a warning is due. We log it ourselves, because fetches do not return the error as
    /// long as unaffected partitions have messages.
    pub(crate) fn due_warning(&mut self, now: Instant) -> Option<Error> {
        let State::Failing { error, warned_at, .. } = &mut self.state else {
            return None;
        };
        warned_at.is_none_or(|last| now >= last + WARNING_INTERVAL).then(|| {
            *warned_at = Some(now);
            error.clone()
        })
    }
}
