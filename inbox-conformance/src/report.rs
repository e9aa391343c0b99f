//! [`Report`], [`Outcome`] and [`Failure`].

use std::error::Error as StdError;
use std::fmt;
use std::num::NonZeroUsize;
use std::time::Duration;

use crate::{Capability, Law, Support, Timing};

/// The results of running the conformance suite against a store.
///
/// It holds the outcome of each law (conformance test), the optional features that the store supports, and the store's
/// per-message latency. The `Display` output has one line per result, followed by the details of each failure.
#[derive(Debug, Clone)]
#[must_use = "a broken law does not panic; assert `is_conforming`, and print the report"]
pub struct Report {
    pub(crate) laws: Vec<LawReport>,
    pub(crate) largest_batch: Option<NonZeroUsize>,
    /// The measured latencies, or the reason why we could not measure them. Empty if the options skip the measurement.
    pub(crate) timings: Result<Vec<Timing>, String>,
}

/// The outcome of one law (conformance test).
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
    /// Returns `true` if no law (conformance test) failed. To see which were skipped because they do not apply to the
    /// store, call [`laws`](Self::laws).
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

    /// Returns the failures, in the order in which the tests ran. Fix the earliest one first, because it often causes
    /// the others.
    pub fn failures(&self) -> impl Iterator<Item = &Failure> {
        self.laws.iter().filter_map(|report| match &report.outcome {
            Outcome::Failed(failure) => Some(failure),
            Outcome::Passed | Outcome::DoesNotApply(_) => None,
        })
    }

    /// Returns whether the store supports an optional feature. Returns `None` if the options [excluded
    /// tests](crate::Options::only) that are needed to tell.
    pub fn support(&self, capability: Capability) -> Option<Support> {
        let outcomes: Vec<_> = capability.laws().iter().map(|&law| self.outcome(law)).collect();
        if outcomes
            .iter()
            .any(|outcome| matches!(outcome, Some(Outcome::Failed(_))))
        {
            Some(Support::Failed)
        } else if matches!(outcomes[0], Some(Outcome::DoesNotApply(_))) {
            Some(Support::Absent)
        } else {
            outcomes.iter().all(Option::is_some).then_some(Support::Passed)
        }
    }

    /// Returns each capability with its [support](Self::support), in the order of [`Capability::ALL`].
    pub fn capabilities(&self) -> impl Iterator<Item = (Capability, Support)> {
        let known = |&capability| Some((capability, self.support(capability)?));
        Capability::ALL.iter().filter_map(known)
    }

    /// Returns the store's per-message latencies.
    ///
    /// The slice is empty if the options skip the measurement, if a conformance test failed, or if the measurement
    /// failed or timed out. Unless the options skipped it, the printed report says why.
    pub fn timings(&self) -> &[Timing] {
        self.timings.as_deref().unwrap_or_default()
    }

    /// Returns the comma-separated names of the tests for `capability` whose outcome satisfies `predicate`.
    fn laws_of(&self, capability: Capability, predicate: fn(&Outcome) -> bool) -> String {
        let laws = capability.laws().iter();
        let laws = laws.filter(|&&law| self.outcome(law).is_some_and(predicate));
        laws.map(|law| law.name()).collect::<Vec<_>>().join(", ")
    }

    fn write_capability(&self, f: &mut fmt::Formatter<'_>, capability: Capability, support: Support) -> fmt::Result {
        write!(f, "\n{capability:<17}{support}")?;
        let loss = capability.without_it();
        match support {
            Support::Passed => match self.laws_of(capability, |outcome| *outcome != Outcome::Passed) {
                skipped if skipped.is_empty() => Ok(()),
                skipped => write!(f, ", but not tested by {skipped}"),
            },
            Support::Failed => {
                let failed = self.laws_of(capability, |outcome| matches!(outcome, Outcome::Failed(_)));
                write!(f, " in {failed}; without it, {loss}")
            }
            Support::Absent => write!(f, "; without it, {loss}"),
        }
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
        let is_skipped = |law: &&LawReport| matches!(law.outcome, Outcome::DoesNotApply(_));
        let skipped = self.laws.iter().filter(is_skipped).count();
        if skipped > 0 {
            write!(f, ", and {skipped} did not apply")?;
        }
        if let Some(largest) = self.largest_batch {
            write!(f, "\n{}", scaled_to(largest))?;
        }
        if self.capabilities().next().is_some() {
            f.write_str("\n\noptional capabilities:")?;
        }
        for (capability, support) in self.capabilities() {
            self.write_capability(f, capability, support)?;
        }
        match &self.timings {
            Ok(timings) if timings.is_empty() => {}
            Ok(timings) => {
                f.write_str("\n\ntime per message:")?;
                timings.iter().try_for_each(|timing| write!(f, "\n{timing}"))?;
            }
            Err(reason) => write!(f, "\n\ntime per message: not measured, because {reason}")?,
        }
        for failure in self.failures() {
            write!(f, "\n\n{failure}")?;
        }
        Ok(())
    }
}

pub(crate) fn scaled_to(largest: NonZeroUsize) -> String {
    format!("the laws have scaled their batches to the store's limit of {largest} messages in a transaction")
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
    /// The bug that usually causes this failure. Begins with "not known" if the suite cannot tell.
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
