//! [`Check`], the result type of tests, and [`Problem`], its error type.

use std::fmt;

use inbox_core::{Error, ErrorKind};

/// The result of a test, or of one check within it.
pub(crate) type Check<T = ()> = Result<T, Problem>;

/// The likely cause that we report when there is no evidence for a specific one.
pub(crate) const UNKNOWN_CAUSE: &str = "not known; check the method in the last step against its documentation";

/// What a store did wrong. The test's step log shows how it got there.
#[derive(Debug)]
pub(crate) struct Problem {
    pub(crate) expected: String,
    pub(crate) got: String,
    /// Overrides the likely cause of the current test case, if set.
    pub(crate) likely_cause: Option<String>,
    /// Whether to show `likely_cause` even to someone who only implemented the low-level `KeyValue` trait. Most causes
    /// point to a bug in the higher-level store methods, which that person did not write.
    pub(crate) is_general: bool,
    /// Set if the store merely lacks an optional feature. The test is then skipped with this reason, unless
    /// `Fixture::promises` says that the store has the feature.
    pub(crate) lack: Option<String>,
}

impl Problem {
    pub(crate) fn new(expected: impl Into<String>, got: impl fmt::Display) -> Self {
        Self {
            expected: expected.into(),
            got: got.to_string(),
            likely_cause: None,
            is_general: false,
            lack: None,
        }
    }

    pub(crate) fn because(mut self, likely_cause: impl Into<String>) -> Self {
        self.likely_cause = Some(likely_cause.into());
        self
    }

    pub(crate) fn in_any_store_because(mut self, likely_cause: &str) -> Self {
        self.is_general = true;
        self.because(likely_cause)
    }
}

/// Attaches a likely cause to a failed check, overriding the default cause of the current test case.
pub(crate) trait Because {
    fn because(self, likely_cause: &str) -> Self;
}

impl<T> Because for Check<T> {
    fn because(self, likely_cause: &str) -> Self {
        self.map_err(|problem| problem.because(likely_cause))
    }
}

/// Lets tests use `?` on store calls that must succeed.
impl From<Error> for Problem {
    fn from(error: Error) -> Self {
        let problem = Self::new("no error", describe(&error));
        // Each test case names the bug that most likely makes it fail, for the report. That hint would mislead for an
        // unrelated error, such as a lost connection. Keep the hint only for error kinds that such bugs cause.
        match error.kind() {
            ErrorKind::TransactionEnded
            | ErrorKind::InvalidInput
            | ErrorKind::PayloadMismatch
            | ErrorKind::Conflict => problem,
            _ => problem.in_any_store_because("not known; the last step returned the error above"),
        }
    }
}

/// Formats an error with its kind and its causes.
pub(crate) fn describe(error: &Error) -> String {
    format!("an `ErrorKind::{:?}` error: {error:#}", error.kind())
}

/// Returns a [`Problem`] unless `holds` is `true`.
pub(crate) fn expect(holds: bool, expected: impl Into<String>, got: impl fmt::Display) -> Check {
    if holds {
        Ok(())
    } else {
        Err(Problem::new(expected, got))
    }
}

/// Like [`expect`], for behavior that is only recommended. If `holds` is `false`, the test ends, so call this after the
/// mandatory checks.
///
/// The test then counts as skipped. It counts as failed if `Fixture::promises` says that the store has the behavior.
pub(crate) fn recommend(holds: bool, expected: &str, got: impl fmt::Display) -> Check {
    expect(holds, expected, got).map_err(|problem| Problem {
        lack: Some(format!(
            "this behavior is optional: expected {expected}, but got {}",
            problem.got
        )),
        ..problem
    })
}
