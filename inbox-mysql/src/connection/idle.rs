//! Lets the server end a transaction whose client is frozen or cut off.

use std::time::Duration;

/// In a transaction, MariaDB prefers each of the others to the first, unless it is 0.
pub(crate) const VARIABLES: [&str; 4] = [
    "wait_timeout",
    "idle_transaction_timeout",
    "idle_readonly_transaction_timeout",
    "idle_write_transaction_timeout",
];

/// Which of the [`VARIABLES`] the server has, and are not 0.
#[derive(Clone, Copy, Default)]
pub(crate) struct IdleVariables(pub(crate) [bool; VARIABLES.len()]);

impl IdleVariables {
    /// Returns further assignments for a `SET`, which lower each variable to `limit`, rounded up to seconds.
    pub(crate) fn lower_to(self, limit: Duration) -> String {
        let seconds = u32::try_from(limit.as_millis().div_ceil(1_000))
            .unwrap_or(u32::MAX)
            .max(1);
        self.each(|name| format!(", @inbox_{name} = @@{name}, {name} = CAST(LEAST(@@{name}, {seconds}) AS UNSIGNED)"))
    }

    /// Returns the assignments that undo [`lower_to`](Self::lower_to).
    pub(crate) fn restore(self) -> String {
        self.each(|name| format!(", {name} = @inbox_{name}"))
    }

    fn each(self, assignments: impl Fn(&str) -> String) -> String {
        let in_use = VARIABLES.into_iter().zip(self.0).filter(|(_, is_in_use)| *is_in_use);
        in_use.map(|(name, _)| assignments(name)).collect()
    }
}
