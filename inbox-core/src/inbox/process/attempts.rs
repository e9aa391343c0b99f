//! [`Attempts`]: decides whether a call runs its transaction again.

use std::time::Duration;

use backon::ExponentialBackoff;

use super::failure::Failure;
use crate::error::{Error, ErrorKind, Result};
use crate::inbox::RetryPolicy;
use crate::inbox::deadline::Deadline;
use crate::message::ConsumerGroup;
use crate::telemetry::meter;

/// Decides whether and when a call makes another attempt.
pub(crate) struct Attempts<'g> {
    group: &'g ConsumerGroup,
    pauses: ExponentialBackoff,
    made: u32,
    /// The transactions that have met a stale connection. They are no attempts.
    stale: usize,
    pub(crate) deadline: Deadline,
    /// The error of the previous attempt.
    last: Option<Error>,
    /// The error of a commit whose outcome is unknown. Removed when a later claim reveals the outcome.
    unknown: Option<Error>,
}

impl<'g> Attempts<'g> {
    /// `longest_wait` is that of the [store](crate::Transactions::longest_wait).
    pub(super) fn new(
        retry: RetryPolicy,
        time_limit: Duration,
        longest_wait: Duration,
        group: &'g ConsumerGroup,
    ) -> Self {
        Self {
            group,
            pauses: retry.all_pauses(),
            made: 1,
            stale: 0,
            deadline: Deadline::after(time_limit, longest_wait),
            last: None,
            unknown: None,
        }
    }

    /// Notes that the outcome of all earlier commits is known.
    pub(crate) fn succeeded(&mut self) {
        self.last = None;
        self.unknown = None;
    }

    /// Pauses before the next attempt. Returns `failure` if there is no next attempt.
    pub(crate) async fn pause_after(&mut self, mut failure: Failure) -> Result<(), Failure> {
        let error = &failure.error;
        if failure.claimed {
            self.unknown = None;
        }
        if error.kind() == ErrorKind::OutcomeUnknown {
            self.unknown = Some(error.clone());
        }
        if self.stale < failure.most_stale {
            self.stale += 1;
            meter::retry(self.group, ErrorKind::Conflict);
            return Ok(());
        }
        let time_left = self.deadline.time_left();
        let pause = if error.is_retryable() { self.pauses.next() } else { None };
        let Some(pause) = pause.filter(|pause| *pause < time_left) else {
            failure.error = self.explain(failure.error);
            return Err(failure);
        };
        tracing::debug!(
            attempt = self.made, ?pause, kind = %error.kind(), error = error.details(),
            "running the transaction again"
        );
        meter::retry(self.group, error.kind());
        tokio::time::sleep(pause).await;
        self.made += 1;
        self.last = Some(failure.error);
        Ok(())
    }

    /// Adds to the last error what is known from earlier attempts.
    fn explain(&mut self, mut error: Error) -> Error {
        let is_late = error.kind() == ErrorKind::TimedOut && self.deadline.has_passed();
        if let Some(last) = self.last.take().filter(|_| is_late) {
            // This attempt was interrupted, so the previous error says more about the cause.
            error = error.with_source(last);
        }
        if error.is_retryable() && self.made > 1 {
            error = error.and(format_args!(" (gave up after {} attempts)", self.made));
        }
        match self.unknown.take() {
            // An earlier commit may have succeeded, so the caller must learn that the outcome is unknown.
            Some(unknown) if error.kind() != ErrorKind::OutcomeUnknown => unknown.and(format_args!("; then: {error}")),
            _ => error,
        }
    }
}
