//! [`Report`], [`Outcome`] and [`Failure`].

use std::error::Error as StdError;
use std::fmt;
use std::time::Duration;

use crate::Law;

/// The outcomes of all laws. Prints one line per law, followed by the details of each failure.
#[derive(Debug, Clone)]
pub struct Report {
    pub(crate) laws: Vec<LawReport>,
}

/// The outcome of one law.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct LawReport {
    /// The law.
    pub law: Law,
    /// Its outcome.
    pub outcome: Outcome,
    /// How long the law ran.
    pub took: Duration,
}

/// The outcome of a law.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
#[must_use]
pub enum Outcome {
    /// The store obeys the law.
    Passed,
    /// The store breaks the law.
    Failed(Failure),
    /// The law does not apply to this store, for this reason.
    DoesNotApply(String),
}

impl Report {
    /// Returns `true` if no law failed. To see which laws do not apply to the store, call [`laws`](Self::laws).
    pub fn is_conforming(&self) -> bool {
        self.failures().next().is_none()
    }

    /// Returns the outcomes of all laws that ran, in order.
    pub fn laws(&self) -> &[LawReport] {
        &self.laws
    }

    /// Returns the outcome of `law`, if it ran.
    pub fn outcome(&self, law: Law) -> Option<&Outcome> {
        self.laws
            .iter()
            .find(|report| report.law == law)
            .map(|report| &report.outcome)
    }

    /// Returns the failures, in the order of the laws. Fix the first one first, because it often causes the others.
    pub fn failures(&self) -> impl Iterator<Item = &Failure> {
        self.laws.iter().filter_map(|report| match &report.outcome {
            Outcome::Failed(failure) => Some(failure),
            Outcome::Passed | Outcome::DoesNotApply(_) => None,
        })
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for LawReport { law, outcome, took } in &self.laws {
            match outcome {
                Outcome::Passed => writeln!(f, "{law:<17}passed in {} ms", took.as_millis())?,
                Outcome::Failed(_) => writeln!(f, "{law:<17}FAILED in {} ms", took.as_millis())?,
                Outcome::DoesNotApply(reason) => writeln!(f, "{law:<17}does not apply: {reason}")?,
            }
        }
        write!(f, "{} of {} laws failed", self.failures().count(), self.laws.len())?;
        for failure in self.failures() {
            write!(f, "\n\n{failure}")?;
        }
        Ok(())
    }
}

/// How a store broke a law.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Failure {
    /// The law.
    pub law: Law,
    /// The situation in which the law failed.
    pub case: String,
    /// What the suite did. The last step is the one that failed.
    pub steps: Vec<String>,
    /// What a correct store would do.
    pub expected: String,
    /// What this store did.
    pub got: String,
    /// The mistake that usually causes this.
    pub likely_cause: String,
    /// The same as `steps`.
    #[deprecated(note = "use `steps`")]
    pub did: Vec<String>,
    /// The same as `got`.
    #[deprecated(note = "use `got`")]
    pub saw: String,
    /// The same as `likely_cause`.
    #[deprecated(note = "use `likely_cause`")]
    pub suspect: String,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "law `{}` failed: {}", self.law, self.law.promise())?;
        writeln!(f, "  case:         {}", self.case)?;
        for (number, step) in (1..).zip(&self.steps) {
            let label = if number == 1 { "steps:" } else { "" };
            writeln!(f, "  {label:<12}{number:>2}. {step}")?;
        }
        writeln!(f, "  expected:     {}", self.expected)?;
        writeln!(f, "  got:          {}", self.got)?;
        write!(f, "  likely cause: {}", self.likely_cause)
    }
}

impl StdError for Failure {}
