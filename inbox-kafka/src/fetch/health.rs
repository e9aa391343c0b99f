//! [`Health`]: whether the consumer works, and why not.
//!
//! The client reports many errors only once, and never reports their end. So each error begins an outage, which lasts
//! until three things hold: the [monitor](crate::fetch::fault_monitor) has found nothing wrong, Kafka has accepted a
//! commit, and no error has come for a while.

use std::time::{Duration, Instant};

use inbox_core::{Error, ErrorKind};

use crate::error::Failure;

/// An outage ends only after this time without an error. The client repeats a refused request sooner, so a lasting
/// error shows again.
const ERROR_FREE_TIME: Duration = Duration::from_secs(3);

/// That time for a member without partitions, which has nothing to commit, and may still wait for the answer to its
/// join.
const ERROR_FREE_TIME_WITHOUT_PARTITIONS: Duration = Duration::from_secs(30);

/// How long a refusal must last before it can stop a starting consumer. The client also reports a connection that
/// breaks during the login as a refusal.
const REJECTION_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// The time between two warnings about one outage.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct Health {
    state: State,
    /// The time of the latest error or new client. `None` while the consumer works.
    quiet_since: Option<Instant>,
    /// When the latest inspection began that found nothing wrong.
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
        /// What a fetch returns.
        error: Error,
        /// The latest error that has explained the outage.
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

    /// Returns what a fetch without messages returns.
    pub(crate) fn error(&self, now: Instant) -> Option<Error> {
        let State::Failing { error, began_at, .. } = &self.state else {
            return None;
        };
        // Once the consumer has worked, its settings are known to be right. A node that refuses it may be restarting.
        if error.is_retryable() || (!self.has_worked && now >= *began_at + REJECTION_GRACE_PERIOD) {
            return Some(error.clone());
        }
        Some(Error::new(ErrorKind::Unavailable, error.to_string()))
    }

    /// Makes the end of an outage wait, as if an error had just come.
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

    /// Returns whether only a commit is missing to show that the consumer works.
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

    /// Call this when Kafka has accepted a commit of all partitions.
    pub(crate) fn record_successful_probe(&mut self, now: Instant, has_partitions: bool) {
        if self.needs_probe(now, has_partitions) {
            self.state = State::Working;
            self.quiet_since = None;
            self.has_worked = true;
        }
    }

    /// Returns the error if it is time to log it. Fetches do not return it while other partitions have messages.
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
