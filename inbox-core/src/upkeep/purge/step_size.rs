//! [`StepSize`]: the size of the steps of a purge that is behind.
//!
//! In a larger step, more records share a commit, and more of them share a page. But claims may have to wait for it.

use std::num::NonZeroU32;
use std::time::Duration;

use crate::store::types::Purge;

/// A step doubles if it takes less than this, and halves if it takes more than twice as long.
const FAST_STEP: Duration = Duration::from_millis(100);

const LARGEST: u32 = 16_000;

pub(super) struct StepSize {
    size: NonZeroU32,
    smallest: NonZeroU32,
    largest: u32,
}

impl StepSize {
    /// Begins with the step of `purge`. If the caller has chosen that size, it never grows.
    pub(super) fn of(purge: &Purge) -> Self {
        Self {
            size: purge.step,
            smallest: purge.step,
            largest: if purge.has_own_step() {
                purge.step.get()
            } else {
                LARGEST
            },
        }
    }

    pub(super) const fn size(&self) -> NonZeroU32 {
        self.size
    }

    pub(super) fn has_grown(&self) -> bool {
        self.size > self.smallest
    }

    pub(super) fn adapt(&mut self, took: Duration) {
        if took < FAST_STEP {
            self.resize(self.size.get().saturating_mul(2));
        } else if took > 2 * FAST_STEP {
            self.resize(self.size.get() / 2);
        }
    }

    /// Stays below a size that has failed, because the store may have a limit.
    pub(super) fn shrink_after_failure(&mut self) {
        self.largest = self.size.get() / 2;
        self.resize(self.largest);
    }

    fn resize(&mut self, size: u32) {
        let size = NonZeroU32::new(size.min(self.largest)).unwrap_or(self.smallest);
        self.size = size.max(self.smallest);
    }
}
