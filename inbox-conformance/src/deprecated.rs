//! Deprecated items, kept so that existing code still compiles.

use crate::{Law, Report};

impl Law {
    /// Returns the [promise](Self::promise) that a store breaks if it fails this law. The underlying mistake depends on
    /// the test case, and is reported in [`Failure::likely_cause`](crate::Failure::likely_cause).
    #[deprecated(note = "use `Failure::likely_cause`")]
    pub const fn usual_mistakes(self) -> &'static str {
        self.promise()
    }
}

impl Report {
    /// Returns one line that says how many laws failed.
    #[deprecated(note = "print the report, or count its `failures`")]
    pub fn summary(&self) -> String {
        format!("{} of {} laws failed", self.failures().count(), self.laws().len())
    }
}
