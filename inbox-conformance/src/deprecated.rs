//! Deprecated items, kept so that existing code still compiles.

use crate::{Law, Report};

impl Law {
    /// Returns the text of the rule, like [`promise`](Self::promise). To learn which mistake made a store fail, read
    /// [`Failure::likely_cause`](crate::Failure::likely_cause), which depends on the test case.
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
