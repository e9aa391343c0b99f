//! [`DuplicatePredictor`] guesses which messages of a batch are duplicates. It performs no I/O.
//!
//! A plain `INSERT` costs the server a third less than `INSERT .. ON CONFLICT`, but a single duplicate makes it fail
//! and adds an error to the server log. We therefore only try it while the predictions have been accurate. A wrong
//! prediction never changes the result of a claim.

use std::hash::BuildHasher;
use std::mem;
use std::time::{Duration, Instant};

use foldhash::HashSet;
use foldhash::quality::RandomState;
use inbox_core::{ConsumerGroup, Delivery};

/// The predictor remembers at least this many recent messages, as hashes that use up to 600 kB in total.
///
/// Most duplicates closely follow the original in their broker partition. The number is still large, because the
/// consumer may receive thousands of messages from other partitions between the two.
const GENERATION_SIZE: usize = 28_000;

/// The predictor counts as reliable after this many consecutive new messages without an unexpected duplicate.
const MIN_STREAK: usize = 10_000;

/// How long to avoid the plain `INSERT` after it has failed. This limits the errors in the server log.
const FAILURE_COOLDOWN: Duration = Duration::from_mins(10);

#[derive(Default)]
pub(crate) struct DuplicatePredictor {
    hasher: RandomState,
    newer: HashSet<u64>,
    older: HashSet<u64>,
    /// The number of new messages since the last unexpected duplicate.
    streak: usize,
    failed_at: Option<Instant>,
}

impl DuplicatePredictor {
    /// Returns, for each message, whether it was seen recently and so is probably a duplicate. Also remembers the
    /// messages for later calls.
    pub(crate) fn recognize(&mut self, group: &ConsumerGroup, deliveries: &[Delivery]) -> Vec<bool> {
        let group = self.hasher.hash_one(group);
        let recognize = |delivery: &Delivery| {
            if self.newer.len() >= GENERATION_SIZE {
                mem::swap(&mut self.newer, &mut self.older);
                self.newer.clear();
            }
            let hash = self.hasher.hash_one((group, delivery.id()));
            !self.newer.insert(hash) || self.older.contains(&hash)
        };
        deliveries.iter().map(recognize).collect()
    }

    pub(crate) fn is_reliable(&self, now: Instant) -> bool {
        self.streak >= MIN_STREAK && self.failed_at.is_none_or(|time| now >= time + FAILURE_COOLDOWN)
    }

    /// Records whether a message that we predicted to be new really was new.
    pub(crate) const fn learn(&mut self, was_new: bool) {
        self.streak = if was_new { self.streak.saturating_add(1) } else { 0 };
    }

    pub(crate) const fn note_failure(&mut self, now: Instant) {
        self.failed_at = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use inbox_core::MessageId;

    use super::*;

    fn deliveries(count: usize) -> Vec<Delivery> {
        (0..count)
            .map(|n| MessageId::new(n.to_string()).unwrap().into())
            .collect()
    }

    #[test]
    fn recognizes_only_the_last_messages_of_the_same_group() {
        let [billing, shipping] = ["billing", "shipping"].map(|name| ConsumerGroup::new(name).unwrap());
        let all = deliveries(3 * GENERATION_SIZE);
        let mut predictor = DuplicatePredictor::default();
        assert!(!predictor.recognize(&billing, &all).contains(&true));
        assert_eq!(
            predictor.recognize(&billing, &[all[0], all[2 * GENERATION_SIZE]]),
            [false, true]
        );
        assert_eq!(predictor.recognize(&shipping, &[all[2 * GENERATION_SIZE]]), [false]);
    }

    #[test]
    fn recognizes_a_duplicate_behind_the_fetches_of_five_other_partitions() {
        // The number of 250-byte messages in Kafka's default fetch size of 1 MiB.
        const FETCH: usize = 4_000;
        let group = ConsumerGroup::new("billing").unwrap();
        let all = deliveries(1 + 5 * FETCH);
        let mut predictor = DuplicatePredictor::default();
        predictor.recognize(&group, &all);
        assert_eq!(predictor.recognize(&group, &all[..1]), [true]);
    }

    #[test]
    fn is_reliable_after_a_streak_unless_it_has_just_failed() {
        let mut predictor = DuplicatePredictor::default();
        let now = Instant::now();
        for _ in 0..MIN_STREAK {
            assert!(!predictor.is_reliable(now));
            predictor.learn(true);
        }
        assert!(predictor.is_reliable(now));
        predictor.note_failure(now);
        assert!(!predictor.is_reliable(now) && predictor.is_reliable(now + FAILURE_COOLDOWN));
        predictor.learn(false);
        assert!(!predictor.is_reliable(now + FAILURE_COOLDOWN));
    }
}
