//! [`Cooldown`] rate-limits the expensive scans from the start of an index.

use std::time::{Duration, Instant};

/// After an expensive index scan, we wait this many times its duration before the next one. These scans then take up
/// about a thirtieth of the time.
const COOLDOWN_FACTOR: u32 = 30;

/// A waiting period between scans from the start of an index, which are slow if the index has many deleted rows.
#[derive(Default, Clone, Copy)]
pub(crate) struct Cooldown(Option<Instant>);

impl Cooldown {
    /// Starts a cooldown proportional to the scan's duration `took`, but no shorter than `at_least`.
    pub(crate) fn after(took: Duration, at_least: Duration) -> Self {
        Self(Some(Instant::now() + at_least.max(took * COOLDOWN_FACTOR)))
    }

    pub(crate) fn is_over(self) -> bool {
        self.0.is_none_or(|end| end <= Instant::now())
    }
}
