//! [`Ceiling`]: keeps takes short on a slow store.
//!
//! A take that runs into its time limit is undone, so all its work is lost. And a large one holds all ordering keys, while the
//! takes of other processes search the backlog in vain. So the size of a take follows the time that the last one has needed.

use std::time::Duration;

use parking_lot::Mutex;

use crate::options::Options;

/// With fewer messages, a take is hardly quicker.
const SMALL: u32 = 8;

/// A take that fails sooner has another problem than its size.
const SLOW_FAILURE: Duration = Duration::from_secs(1);

/// The most by which one quick answer raises the ceiling.
const LARGEST_GROWTH: u32 = 8;

/// The most messages in a take from one shard.
pub(crate) struct Ceiling {
    messages: Mutex<u32>,
    /// Takes grow until they need half of this, and shrink if they need more. Their time limit is longer.
    patience: Duration,
}

impl Ceiling {
    pub(crate) fn new(options: &Options, longest_wait: Duration) -> Self {
        // The takes of a relay are so large that the first one must not find out how slow the store is.
        let first = if options.blames_crashes { u32::MAX } else { SMALL };
        Self {
            messages: Mutex::new(first),
            patience: longest_wait.max(SLOW_FAILURE),
        }
    }

    pub(super) fn limit(&self, wanted: u32) -> u32 {
        wanted.min(*self.messages.lock())
    }

    /// Each further try would cost a whole time limit, so the next take is small at once.
    pub(super) fn failed(&self, limit: u32, took: Duration) {
        if took >= SLOW_FAILURE {
            *self.messages.lock() = limit.div_ceil(4).min(SMALL);
        }
    }

    pub(super) fn answered(&self, limit: u32, messages: usize, took: Duration) {
        let mut ceiling = self.messages.lock();
        if took > self.patience {
            let half = (limit / 2).max(SMALL);
            *ceiling = half.min(*ceiling);
            return;
        }
        let messages = u32::try_from(messages).unwrap_or(u32::MAX);
        let fits = |growth: &u32| took * *growth <= self.patience / 2;
        let growth = (1..=LARGEST_GROWTH).rev().find(fits).unwrap_or(1);
        *ceiling = messages.saturating_mul(growth).max(*ceiling);
    }
}
