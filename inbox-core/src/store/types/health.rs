//! [`Health`], the result of a health check.

use std::fmt;

/// The result of [`Upkeep::check`](crate::Upkeep::check). Prints `healthy`, or one line per problem.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[must_use = "a check that finds a fault still returns `Ok`; call `is_healthy`, and print the result"]
pub struct Health {
    findings: Vec<Finding>,
    notes: Vec<String>,
}

impl Health {
    /// Creates a result that contains no problems.
    pub const fn new() -> Self {
        Self {
            findings: Vec::new(),
            notes: Vec::new(),
        }
    }

    /// Adds a problem that prevents claims or breaks the exactly-once guarantee, and says how to fix it.
    pub fn fault(&mut self, problem: impl Into<String>, remedy: impl Into<String>) {
        self.add(Severity::Fault, problem.into(), remedy.into());
    }

    /// Adds a problem that does not fail the check, and says how to fix it.
    ///
    /// Some warnings still describe a risk of lost or repeated effects. See [`Severity::Warning`].
    pub fn warning(&mut self, problem: impl Into<String>, remedy: impl Into<String>) {
        self.add(Severity::Warning, problem.into(), remedy.into());
    }

    /// Adds a precondition of the exactly-once guarantee that the check cannot verify, such as a rule that handlers
    /// must follow.
    pub fn note(&mut self, condition: impl Into<String>) {
        self.notes.push(condition.into());
    }

    /// Returns the preconditions of the exactly-once guarantee that the check cannot verify. They do not count as
    /// problems, and `Display` omits them.
    pub fn notes(&self) -> &[String] {
        &self.notes
    }

    fn add(&mut self, severity: Severity, problem: String, remedy: String) {
        self.findings.push(Finding {
            severity,
            problem,
            remedy,
        });
    }

    /// Returns `true` if the check found no [fault](Severity::Fault).
    ///
    /// Warnings do not count, but read them anyway: some describe a risk of lost or repeated effects.
    pub fn is_healthy(&self) -> bool {
        self.findings.iter().all(|finding| finding.severity != Severity::Fault)
    }

    /// Returns all problems, including warnings.
    pub fn findings(&self) -> &[Finding] {
        &self.findings
    }
}

impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.findings.is_empty() {
            return f.write_str("healthy");
        }
        for (index, finding) in self.findings.iter().enumerate() {
            if index > 0 {
                f.write_str("\n")?;
            }
            write!(f, "{finding}")?;
        }
        Ok(())
    }
}

/// A problem that a check found.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Finding {
    /// How severe the problem is.
    pub severity: Severity,
    /// The problem and its consequence.
    pub problem: String,
    /// How to fix the problem.
    pub remedy: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let severity = match self.severity {
            Severity::Fault => "fault",
            Severity::Warning => "warning",
        };
        write!(f, "{severity}: {}; {}", self.problem, self.remedy)
    }
}

/// The severity of a [`Finding`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Severity {
    /// Messages can be claimed, but something needs attention.
    ///
    /// A warning does not imply that every effect is safe. Stores also warn about tables and setups that the
    /// exactly-once guarantee does not cover, such as MyISAM or foreign tables, or replication that can lose commits in
    /// a failover.
    Warning,
    /// Messages cannot be claimed, the exactly-once guarantee does not hold, or the store's clock is far off.
    Fault,
}
