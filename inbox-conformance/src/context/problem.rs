//! [`Check`], the result of a law, and the [`Problem`] with which it fails.

use std::fmt;

use inbox_core::{Error, ErrorKind};

/// The result of a law, or of a part of a law.
pub(crate) type Check<T = ()> = Result<T, Problem>;

/// The likely cause if the suite has no evidence for one.
pub(crate) const UNKNOWN_CAUSE: &str = "not known; compare the last step with the documentation of its method";

/// What a store did wrong. The law's log contains the steps that led to this.
#[derive(Debug)]
pub(crate) struct Problem {
    pub(crate) expected: String,
    pub(crate) got: String,
    /// If this is `None`, the likely cause of the current case applies.
    pub(crate) likely_cause: Option<String>,
    /// Whether the cause holds for every store, and not only for one that implements the large traits.
    pub(crate) is_general: bool,
    /// If the store only lacks something optional, the reason why the law does not apply.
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

/// Sets the likely cause of a failed check, if it differs from that of the current case.
pub(crate) trait Because {
    fn because(self, likely_cause: &str) -> Self;
}

impl<T> Because for Check<T> {
    fn because(self, likely_cause: &str) -> Self {
        self.map_err(|problem| problem.because(likely_cause))
    }
}

/// Lets laws use `?` for calls that must succeed.
impl From<Error> for Problem {
    fn from(error: Error) -> Self {
        let problem = Self::new("no error", describe(&error));
        // The cause of a case explains a wrong answer. Of errors, only these kinds are known to follow from it.
        match error.kind() {
            ErrorKind::TransactionEnded
            | ErrorKind::InvalidInput
            | ErrorKind::PayloadMismatch
            | ErrorKind::Conflict => problem,
            _ => problem.in_any_store_because("not known; the last step has failed, and its error says why"),
        }
    }
}

/// Formats an error with its kind and its causes.
pub(crate) fn describe(error: &Error) -> String {
    format!("an error of the kind \"{}\": {error:#}", error.kind())
}

/// Returns a [`Problem`] unless `holds` is `true`.
pub(crate) fn expect(holds: bool, expected: impl Into<String>, got: impl fmt::Display) -> Check {
    if holds {
        Ok(())
    } else {
        Err(Problem::new(expected, got))
    }
}

/// Like [`expect`], for a recommendation. It ends the law, so it comes after the checks that every store must pass.
pub(crate) fn recommend(holds: bool, expected: &str, got: impl fmt::Display) -> Check {
    expect(holds, expected, got).map_err(|problem| Problem {
        lack: Some(format!("the suite recommends {expected}, but got {}", problem.got)),
        ..problem
    })
}
