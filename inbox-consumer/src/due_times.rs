//! [`DueTimes`]: when it is worth asking the store for messages.

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::options::YEAR;

/// The next times at which messages are known to become due in the store. They then need not wait for a poll.
#[derive(Default)]
pub(crate) struct DueTimes {
    times: Mutex<BTreeSet<Instant>>,
    paused_until: Mutex<Option<Instant>>,
}

impl DueTimes {
    const CAPACITY: usize = 256;

    pub(crate) fn add(&self, delay: Duration) {
        let mut times = self.times.lock();
        times.insert(Instant::now() + delay.min(YEAR));
        if times.len() > Self::CAPACITY {
            times.pop_last();
        }
    }

    /// Leaves all messages to other consumers for a while.
    pub(crate) fn pause(&self, duration: Duration) {
        *self.paused_until.lock() = Some(Instant::now() + duration);
    }

    /// Returns when to ask the store, if the next poll is at `poll`.
    pub(crate) fn next(&self, poll: Instant) -> Instant {
        let next = self.times.lock().first().map_or(poll, |&due| due.min(poll));
        self.paused_until.lock().map_or(next, |end| end.max(next))
    }

    pub(crate) fn forget_until(&self, now: Instant) {
        self.times.lock().retain(|time| *time > now);
    }
}
