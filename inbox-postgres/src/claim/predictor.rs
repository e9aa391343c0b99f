//! [`DuplicatePredictor`]: guesses which messages of a batch have a record. No I/O.
//!
//! A plain `INSERT` costs the server a third less than one with `ON CONFLICT`, but a single duplicate makes it fail, and the
//! server logs that. So the store only tries it while the forecast has been right. No answer depends on a guess.

use std::hash::BuildHasher;
use std::mem;
use std::time::{Duration, Instant};

use foldhash::HashSet;
use foldhash::quality::RandomState;
use inbox_core::{ConsumerGroup, Delivery};

/// At least this many of the last messages are remembered, because most second copies follow the first one closely. Whole fetches
/// of other partitions can come in between. The hashes take up to 600 kB.
const GENERATION_SIZE: usize = 28_000;

/// The forecast counts as reliable after this many new messages without an unexpected duplicate.
const MIN_STREAK: usize = 10_000;

/// The time after a failed attempt. It bounds the errors in the server's log.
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
    /// Returns for each message whether it was claimed a short while ago, and remembers it.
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

    /// Learns whether a message that it has not recognized was new.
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
        // Kafka's default of 1 MiB, in messages of about 250 bytes.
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
