//! [`Cooldown`]: keeps searches from the start of an index rare.

use std::time::{Duration, Instant};

/// Such searches get one part in so many of the time.
const COOLDOWN_FACTOR: u32 = 30;

/// The time after a search in which no other begins.
#[derive(Default, Clone, Copy)]
pub(crate) struct Cooldown(Option<Instant>);

impl Cooldown {
    /// Begins after a search that `took` so long, and lasts `at_least` so long.
    pub(crate) fn after(took: Duration, at_least: Duration) -> Self {
        Self(Some(Instant::now() + at_least.max(took * COOLDOWN_FACTOR)))
    }

    pub(crate) fn is_over(self) -> bool {
        self.0.is_none_or(|end| end <= Instant::now())
    }
}
