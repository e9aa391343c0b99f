//! [`Health`] tracks whether the consumer is working and, if not, which error to report.
//!
//! librdkafka reports many errors only once, and never signals recovery. An error therefore starts an outage, unless it
//! is routine, such as a rebalance. The outage lasts until three conditions hold:
//!
//! - The [fault monitor](crate::fetch::fault_monitor) has checked the cluster and found no problem.
//! - Kafka has accepted a commit.
//! - A quiet period has passed without errors.

use std::time::{Duration, Instant};

use inbox_core::{Error, ErrorKind};

use crate::error::{Failure, is_failed_login};

/// An outage can end only after this much time without errors. librdkafka retries rejected requests at shorter
/// intervals, so a problem that persists causes another error before the time is up.
const ERROR_FREE_TIME: Duration = Duration::from_secs(3);

/// How long a member without partitions must go without errors before an outage can end.
///
/// This is longer than [`ERROR_FREE_TIME`], because the member cannot confirm its recovery by committing an offset. Its
/// request to join the group may also still be in flight, and fail later.
const ERROR_FREE_TIME_WITHOUT_PARTITIONS: Duration = Duration::from_secs(30);

/// At startup, a non-retryable error such as a missing permission stops the consumer only if it lasts this long.
const REJECTION_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// How long the fault monitor has, after a failed login, to prove the credentials by passing an inspection.
///
/// librdkafka reports a timeout or a dropped connection during the handshake with the same code as a wrong password.
/// This period covers its longest default reconnect backoff, 10 seconds, and one inspection.
const LOGIN_GRACE_PERIOD: Duration = Duration::from_secs(15);

/// Minimum interval between log warnings during one outage.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct Health {
    state: State,
    /// Start of the current error-free period: the latest error or client start. `None` while the consumer is healthy.
    quiet_since: Option<Instant>,
    /// Start time of the fault monitor's latest successful inspection.
    inspected_at: Option<Instant>,
    /// When logins began to fail. `None` unless the latest [`Failure::Cause`] is a failed login.
    login_failed_at: Option<Instant>,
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

    pub(crate) const fn has_worked(&self) -> bool {
        self.has_worked
    }

    /// Returns the error that an empty fetch should fail with, or `None` if there is no outage.
    pub(crate) fn error(&self, now: Instant) -> Option<Error> {
        let State::Failing { error, began_at, .. } = &self.state else {
            return None;
        };
        // Returning a non-retryable error, such as a rejected login, can stop the consumer. We want that only if the
        // settings are wrong, meaning that Kafka has never accepted this consumer and the error has outlasted the grace
        // period. Otherwise a Kafka node may just be restarting, so report the error as temporary.
        let is_rejected = match self.login_failed_at {
            // The fault monitor logs in with the same credentials.
            Some(failed_at) => self.inspected_at.is_none() && now >= failed_at + LOGIN_GRACE_PERIOD,
            None => now >= *began_at + REJECTION_GRACE_PERIOD,
        };
        if error.is_retryable() || (!self.has_worked && is_rejected) {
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
        if let Failure::Cause(error) = &failure {
            self.login_failed_at = is_failed_login(error).then_some(self.login_failed_at.unwrap_or(now));
        }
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

    /// Returns whether it is time to test the connection with an offset commit (a *probe*). That commit is the last
    /// step before we consider the consumer healthy, at startup or after an outage.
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

    /// Records that Kafka accepted a probe for all our partitions. Marks the consumer healthy, provided that
    /// [`needs_probe`](Self::needs_probe) is still true. An error during the commit may have changed that.
    pub(crate) fn record_successful_probe(&mut self, now: Instant, has_partitions: bool) {
        if self.needs_probe(now, has_partitions) {
            self.state = State::Working;
            self.quiet_since = None;
            self.has_worked = true;
        }
    }

    /// Returns the current outage's error if it is time to log another warning about it.
    ///
    /// The application may never see this error otherwise, because fetches succeed as long as any healthy partition has
    /// messages.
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
