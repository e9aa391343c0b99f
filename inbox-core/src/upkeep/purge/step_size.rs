//! [`StepSize`]: adapts the number of records deleted per step while a purge is behind.
//!
//! Larger steps are more efficient, because more deletes share a commit and a database page. However, they hold their
//! locks for longer, which can block consumers.

use std::num::NonZeroU32;
use std::time::Duration;

use crate::store::types::Purge;

/// The number of records per purge step doubles after a step that took less than `FAST_STEP`, and halves after a step
/// that took more than `2 * FAST_STEP`.
const FAST_STEP: Duration = Duration::from_millis(100);

const MAX_STEP_SIZE: u32 = 16_000;

pub(super) struct StepSize {
    size: NonZeroU32,
    min_size: NonZeroU32,
    max_size: u32,
}

impl StepSize {
    /// Starts at the step size of `purge`. A size that the caller set explicitly never grows.
    pub(super) fn of(purge: &Purge) -> Self {
        Self {
            size: purge.step,
            min_size: purge.step,
            max_size: if purge.has_custom_step() {
                purge.step.get()
            } else {
                MAX_STEP_SIZE
            },
        }
    }

    pub(super) const fn size(&self) -> NonZeroU32 {
        self.size
    }

    pub(super) fn has_grown(&self) -> bool {
        self.size > self.min_size
    }

    pub(super) fn adapt(&mut self, elapsed: Duration) {
        if elapsed < FAST_STEP {
            self.resize(self.size.get().saturating_mul(2));
        } else if elapsed > 2 * FAST_STEP {
            self.resize(self.size.get() / 2);
        }
    }

    /// Halves the step size after a failed step, and makes that the new maximum, because the failure may mean that we
    /// hit a size limit in the store.
    pub(super) fn shrink_after_failure(&mut self) {
        self.max_size = self.size.get() / 2;
        self.resize(self.max_size);
    }

    fn resize(&mut self, size: u32) {
        let size = NonZeroU32::new(size.min(self.max_size)).unwrap_or(self.min_size);
        self.size = size.max(self.min_size);
    }
}
