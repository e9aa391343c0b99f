//! Items that only exist so that older programs still compile.

use crate::{Law, Report};

impl Law {
    /// Returns the [promise](Self::promise) that a store has broken if this law fails. The mistake behind that depends
    /// on the case, and is in [`Failure::likely_cause`](crate::Failure::likely_cause).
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
