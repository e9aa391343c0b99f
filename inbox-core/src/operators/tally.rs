//! Counts pending messages by a key, such as their subject, in bounded memory.

use std::collections::HashMap;

use super::PendingFilter;
use crate::error::Result;
use crate::inbox::Inbox;
use crate::store::Pending;
use crate::store::types::PendingMessage;

/// How many distinct keys to track in memory, unless the caller's `limit` is higher.
const MAX_KEYS: usize = 5_000;

/// A summary of the messages that share a key.
pub(super) trait Summary {
    fn key(pending: &PendingMessage) -> String;

    /// Creates an empty summary. `first` is then also passed to [`add`](Self::add).
    fn new(key: &str, first: &PendingMessage) -> Self;

    fn add(&mut self, pending: &PendingMessage);
}

impl<S: Pending> Inbox<S> {
    /// Summarizes the `limit` most common keys among the messages that match `filter`, most common first. Also returns
    /// the number of messages with other keys.
    ///
    /// Reads the messages once, or twice if there are more than [`MAX_KEYS`] keys.
    pub(super) async fn most_common<T: Summary>(&self, filter: &PendingFilter, limit: usize) -> Result<(Vec<T>, u64)> {
        let (mut tally, mut is_exact) = (Tally::<T>::new(), true);
        let mut scan = self.scan(filter);
        while let Some(pending) = scan.next().await? {
            if tally.keys.len() > limit.max(MAX_KEYS) {
                tally.drop_rare();
                is_exact = false;
            }
            tally.add(T::key(&pending), &pending);
        }
        if !is_exact {
            let frequent = std::mem::replace(&mut tally, Tally::new()).keys;
            scan = self.scan(filter);
            while let Some(pending) = scan.next().await? {
                let key = T::key(&pending);
                // If all keys are rare, few may be left. Also count the first `limit` keys, so that the result is full.
                if tally.keys.len() < limit || tally.keys.contains_key(&key) || frequent.contains_key(&key) {
                    tally.add(key, &pending);
                } else {
                    tally.total += 1;
                }
            }
        }
        Ok(tally.most_common(limit))
    }
}

struct Tally<T> {
    /// The number of messages and the summary for each key.
    keys: HashMap<String, (u64, T)>,
    total: u64,
}

impl<T: Summary> Tally<T> {
    fn new() -> Self {
        Self {
            keys: HashMap::new(),
            total: 0,
        }
    }

    fn add(&mut self, key: String, pending: &PendingMessage) {
        let (count, summary) = self.keys.entry(key).or_insert_with_key(|key| (0, T::new(key, pending)));
        *count += 1;
        summary.add(pending);
        self.total += 1;
    }

    /// Frees memory by forgetting rare keys: decrements every count, and drops the keys that reach zero. This is the
    /// Misra-Gries heavy hitters algorithm. The remaining counts are too low afterward, so the caller must recount
    /// them.
    fn drop_rare(&mut self) {
        self.keys.retain(|_, (count, _)| {
            *count -= 1;
            *count > 0
        });
    }

    fn most_common(self, limit: usize) -> (Vec<T>, u64) {
        let mut keys: Vec<_> = self.keys.into_iter().collect();
        keys.sort_by(|(a, (a_count, _)), (b, (b_count, _))| b_count.cmp(a_count).then_with(|| a.cmp(b)));
        keys.truncate(limit);
        let left_out = self.total - keys.iter().map(|(_, (count, _))| count).sum::<u64>();
        (keys.into_iter().map(|(_, (_, summary))| summary).collect(), left_out)
    }
}
