//! [`Outcome`] and [`Failure`].

use std::fmt;

use super::law::Law;

/// The outcome of one conformance test ([`Law`]).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
#[must_use]
pub enum Outcome {
    /// The broker passed the test.
    Passed,
    /// The broker failed the test.
    Failed(Failure),
    /// The test does not apply to this broker. Contains the reason.
    DoesNotApply(String),
}

/// The details of a failed conformance test.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Failure {
    /// The test that failed.
    pub law: Law,
    /// What the suite did. The last step is the one that failed.
    pub steps: Vec<String>,
    /// What the broker did wrong.
    pub got: String,
    /// The bug that usually causes this failure.
    pub likely_cause: String,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "law `{}` failed", self.law)?;
        for (number, step) in (1..).zip(&self.steps) {
            let label = if number == 1 { "steps:" } else { "" };
            writeln!(f, "  {label:<12}{number:>2}. {step}")?;
        }
        writeln!(f, "  expected:     {}", self.law.promise())?;
        writeln!(f, "  got:          {}", self.got)?;
        write!(f, "  likely cause: {}", self.likely_cause)
    }
}

impl std::error::Error for Failure {}
