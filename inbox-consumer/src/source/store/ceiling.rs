//! [`Ceiling`]: makes takes small enough for a slow store. A take that runs into a time limit is undone, so one of the same
//! size would fail again for as long as the store is slow.

use std::time::Duration;

use parking_lot::Mutex;

/// A take that fails sooner has another problem than its size.
const SLOW: Duration = Duration::from_secs(1);

/// Each try costs a whole time limit, so takes shrink faster than they grow.
const SHRINKING: u32 = 4;

/// The most messages in a take from one shard. There is none until a slow take has failed.
#[derive(Default)]
pub(crate) struct Ceiling(Mutex<Option<Lowered>>);

struct Lowered {
    messages: u32,
    /// After how long the last slow take has failed.
    time_limit: Duration,
}

impl Ceiling {
    pub(super) fn limit(&self, wanted: u32) -> u32 {
        let lowered = self.0.lock();
        lowered.as_ref().map_or(wanted, |lowered| lowered.messages.min(wanted))
    }

    pub(super) fn failed(&self, limit: u32, took: Duration) {
        if took >= SLOW {
            *self.0.lock() = Some(Lowered {
                messages: limit.div_ceil(SHRINKING),
                time_limit: took,
            });
        }
    }

    /// Allows twice the messages of an answer, if they would have come with time to spare.
    pub(super) fn answered(&self, messages: usize, took: Duration) {
        if let Some(lowered) = self.0.lock().as_mut().filter(|lowered| took < lowered.time_limit / 3) {
            let twice = u32::try_from(2 * messages).unwrap_or(u32::MAX);
            lowered.messages = lowered.messages.max(twice);
        }
    }
}
