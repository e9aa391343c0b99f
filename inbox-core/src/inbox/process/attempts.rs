//! The attempts of one call, and its time limit.

use std::time::Duration;

use backon::ExponentialBackoff;
use tokio::time::Instant;

use super::failure::Failure;
use crate::{ConsumerGroup, Error, ErrorKind, Result, RetryPolicy, meter};

/// Used instead of longer durations, because `Duration::MAX` cannot be added to the current time.
pub(crate) const YEAR: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// The time by which a call must be finished.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Deadline {
    at: Instant,
    limit: Duration,
    /// The time limit for each call of the store.
    longest_call: Duration,
}

impl Deadline {
    pub(crate) fn after(limit: Duration, longest_wait: Duration) -> Self {
        Self {
            at: Instant::now() + limit.min(YEAR),
            limit,
            longest_call: longest_wait.saturating_add(Duration::from_secs(10)),
        }
    }

    /// Waits for one call of the store. If there is no answer for a long time, the connection is probably dead, and the
    /// error has the kind `late`. The next attempt gets another connection.
    pub(crate) async fn answer<T>(self, call: impl Future<Output = Result<T>>, late: ErrorKind) -> Result<T> {
        let longest = self.longest_call;
        let patience = Instant::now() + longest.min(YEAR);
        if patience < self.at {
            let answer = tokio::time::timeout_at(patience, call).await;
            return answer
                .unwrap_or_else(|_| Err(Error::new(late, format!("the store did not answer within {longest:?}"))));
        }
        let advice = "check that the database is running, and that it has free connections and no long transactions";
        self.limit(call, "the store did not answer", advice).await
    }

    pub(crate) fn time_left(self) -> Duration {
        self.at.saturating_duration_since(Instant::now())
    }

    pub(crate) fn has_passed(self) -> bool {
        self.at <= Instant::now()
    }

    /// Waits for `step`. Returns [`ErrorKind::TimedOut`] if it does not finish by the deadline.
    pub(crate) async fn wait<T>(self, step: impl Future<Output = Result<T>>) -> Result<T> {
        let advice = "if this happens often, do less in the handler or raise the limit";
        self.limit(step, "processing did not finish", advice).await
    }

    async fn limit<T>(self, step: impl Future<Output = Result<T>>, problem: &str, advice: &str) -> Result<T> {
        let result = tokio::time::timeout_at(self.at, step).await;
        result.unwrap_or_else(|_| {
            let message = format!("{problem} within the time limit of {:?}; {advice}", self.limit);
            Err(Error::new(ErrorKind::TimedOut, message))
        })
    }
}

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
        (self.last, self.unknown) = (None, None);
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
            // That commit may have succeeded.
            Some(unknown) if error.kind() != ErrorKind::OutcomeUnknown => unknown.and(format_args!("; then: {error}")),
            _ => error,
        }
    }
}
