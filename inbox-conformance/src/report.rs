//! [`Report`], [`Outcome`] and [`Failure`].

use std::error::Error as StdError;
use std::fmt;
use std::num::NonZeroUsize;
use std::time::Duration;

use crate::applicability::is_required;
use crate::gap::{Gap, HOW_TO_OPT_OUT};
use crate::{Capability, Law, Support, Timing};

/// The results of running the conformance suite against a store.
///
/// It holds the outcome of each law (conformance test), the optional features that the store supports, and the store's
/// per-message latency. The `Display` output starts with [the verdict](crate#the-verdict), and ends with the details of
/// each failure.
#[derive(Debug, Clone)]
#[must_use = "a broken law does not panic; assert `is_verified`, and print the report"]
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
    /// The checks that could not run. Empty if the law failed.
    pub(crate) gaps: Vec<Gap>,
}

impl LawReport {
    /// Returns two lines per gap: the risk, and the method to implement.
    pub(crate) fn describe_gaps(&self) -> String {
        let law = self.law;
        let extent = if self.outcome == Outcome::Passed {
            "partly checked"
        } else {
            "skipped"
        };
        let describe =
            |Gap { risk, fix }: &Gap| format!("{law:<17}{extent}; risk: {risk}\n{:<17}to verify it, {fix}", "");
        self.gaps.iter().map(describe).collect::<Vec<_>>().join("\n")
    }

    pub(crate) fn is_unverified(&self) -> bool {
        !self.gaps.is_empty()
    }

    fn has_passed_in_full(&self) -> bool {
        self.outcome == Outcome::Passed && !self.is_unverified()
    }
}

/// The outcome of a law.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
#[must_use]
pub enum Outcome {
    /// The store passed every check that the fixture could run. See [`Report::is_verified`] for the others.
    Passed,
    /// The store breaks the law.
    Failed(Failure),
    /// The test was skipped for this reason: the law does not apply to this store, or the fixture lacks a method that
    /// the test needs. [`Report::is_verified`] tells the two cases apart.
    DoesNotApply(String),
}

impl Report {
    /// Returns `true` if no test failed, and no required rule was left [unverified](crate#the-verdict) because the
    /// fixture lacks a method. Considers only the tests that the [options](crate::Options::only) selected.
    pub fn is_verified(&self) -> bool {
        self.failures().next().is_none() && !self.laws.iter().any(LawReport::is_unverified)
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

    fn write_verdict(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = |predicate: fn(&LawReport) -> bool| self.laws.iter().filter(|law| predicate(law)).count();
        let (passed, unverified) = (count(LawReport::has_passed_in_full), count(LawReport::is_unverified));
        let (total, failed) = (self.laws.len(), self.failures().count());
        let is_selected = |law: &Law| self.outcome(*law).is_some();
        if let Some(first) = self.failures().next() {
            writeln!(
                f,
                "verdict: FAILED. Fix `{}` first; the details are at the end.",
                first.law
            )?;
        } else if unverified > 0 {
            writeln!(
                f,
                "verdict: NOT VERIFIED. No test failed, but {unverified} required rule(s) were not fully checked."
            )?;
        } else if Law::ALL.iter().all(|law| is_selected(law) || !is_required(*law)) {
            writeln!(f, "verdict: PASSED. Every required rule that applies was verified.")?;
        } else {
            writeln!(
                f,
                "verdict: INCOMPLETE. No test failed, but the options left out required tests."
            )?;
        }
        let skipped = total - passed - failed - unverified;
        write!(
            f,
            "tests: {total} in total, {passed} passed, {failed} failed, {unverified} not verified, \
             {skipped} not applicable"
        )?;
        if let Some(largest) = self.largest_batch {
            write!(f, "\n{}", scaled_to(largest))?;
        }
        if unverified > 0 {
            write!(f, "\n\nnot verified ({HOW_TO_OPT_OUT}):")?;
        }
        let mut laws = self.laws.iter().filter(|law| law.is_unverified());
        laws.try_for_each(|law| write!(f, "\n{}", law.describe_gaps()))
    }

    /// Lists the required rules, except for the unverified ones, which the verdict lists.
    fn write_required(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let laws = self
            .laws
            .iter()
            .filter(|law| is_required(law.law) && !law.is_unverified());
        if laws.clone().next().is_some() {
            f.write_str("\n\nrequired rules:")?;
        }
        let passed = laws.clone().filter(|law| law.has_passed_in_full());
        let passed: Vec<&str> = passed.map(|law| law.law.name()).collect();
        if !passed.is_empty() {
            write!(f, "\n{:<17}{}", "passed", passed.join(", "))?;
        }
        for LawReport { law, outcome, .. } in laws {
            match outcome {
                Outcome::Passed => {}
                Outcome::Failed(_) => write!(f, "\n{law:<17}FAILED")?,
                Outcome::DoesNotApply(reason) => write!(f, "\n{law:<17}does not apply: {reason}")?,
            }
        }
        Ok(())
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
        self.write_verdict(f)?;
        self.write_required(f)?;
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
    format!("the tests scaled their batches to the store's limit of {largest} messages per transaction")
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
