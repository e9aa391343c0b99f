//! Sets idle timeouts, so that the server aborts a transaction whose client has frozen or lost its network.

use std::time::Duration;

/// The session variables that limit how long a connection may be idle. Inside a transaction, MariaDB lets each `idle_*`
/// variable override `wait_timeout`, unless that variable is 0.
pub(crate) const VARIABLES: [&str; 4] = [
    "wait_timeout",
    "idle_transaction_timeout",
    "idle_readonly_transaction_timeout",
    "idle_write_transaction_timeout",
];

/// One flag for each of the [`VARIABLES`], set if the server has that variable and its value is not 0.
#[derive(Clone, Copy, Default)]
pub(crate) struct IdleVariables(pub(crate) [bool; VARIABLES.len()]);

impl IdleVariables {
    /// Returns assignments, to append to a `SET` statement, that cap each idle timeout at `limit`, rounded up to whole
    /// seconds. The old values are saved in user variables.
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
