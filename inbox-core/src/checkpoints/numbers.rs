//! [`Numbers`]: a set of the sequence numbers that a broker assigns to deliveries.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::Ranges;

const WORD_BITS: u64 = u64::BITS as u64;

/// Limits on the two parts of the bitmap: runs of words with all bits set, and words with only some bits set. They keep
/// the serialized set small. When either is exceeded, the lowest numbers are dropped.
const MAX_FULL_RUNS: usize = 100;
const MAX_PARTIAL_WORDS: usize = 2_000;

/// A set of the sequence numbers that a broker gives to its deliveries.
///
/// Processes that share a subscription each see scattered numbers, such as 1, 4 and 7, so the set is a bitmap of 64-bit
/// words. Once all processes have merged their numbers, the words fill up. Runs of full words are stored as ranges to
/// save space.
#[doc(hidden)]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Numbers {
    /// The indexes of the bitmap words in which all 64 bits are set.
    full: Ranges,
    /// The bitmap words in which only some bits are set, by index.
    partial: BTreeMap<u64, u64>,
}

impl Numbers {
    pub fn is_empty(&self) -> bool {
        self.full.is_empty() && self.partial.is_empty()
    }

    pub fn last(&self) -> Option<u64> {
        let full = self.full.iter().next_back().map(|run| (run.end - 1, u64::MAX));
        let partial = self.partial.last_key_value().map(|(index, bits)| (*index, *bits));
        let (index, bits) = full.max(partial)?;
        index.checked_mul(WORD_BITS)?.checked_add(bits.checked_ilog2()?.into())
    }

    pub fn contains_all(&self, Range { mut start, end }: Range<u64>) -> bool {
        while start < end {
            let index = start / WORD_BITS;
            let offset = start % WORD_BITS;
            let next = match self.partial.get(&index) {
                Some(bits) => start.saturating_add((bits >> offset).trailing_ones().into()),
                None => self
                    .full
                    .around(index)
                    .map_or(start, |run| run.end.saturating_mul(WORD_BITS)),
            };
            if next == start {
                return false;
            }
            start = next;
        }
        true
    }

    /// Adds all numbers from `other`. If the set exceeds its size limits, the lowest numbers are dropped.
    pub fn merge(&mut self, other: &Self) {
        self.full.extend(other.full.iter());
        for (index, bits) in &other.partial {
            *self.partial.entry(*index).or_default() |= bits;
        }
        self.compact();
    }

    fn compact(&mut self) {
        let filled = self.partial.iter().filter(|(_, bits)| **bits == u64::MAX);
        self.full
            .extend(filled.map(|(index, _)| *index..index.saturating_add(1)));
        let runs: Vec<_> = self.full.iter().collect();
        self.partial.retain(|index, _| {
            let around = runs.get(runs.partition_point(|run| run.end <= *index));
            !around.is_some_and(|run| run.contains(index))
        });
        self.full
            .remove(runs.iter().nth_back(MAX_FULL_RUNS).map(|run| 0..run.end));
        while self.partial.len() > MAX_PARTIAL_WORDS {
            self.partial.pop_first();
        }
    }
}

impl Extend<u64> for Numbers {
    fn extend<I: IntoIterator<Item = u64>>(&mut self, numbers: I) {
        for number in numbers {
            *self.partial.entry(number / WORD_BITS).or_default() |= 1 << (number % WORD_BITS);
        }
        self.compact();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(numbers: impl IntoIterator<Item = u64>) -> Numbers {
        let mut all = Numbers::default();
        all.extend(numbers);
        all
    }

    #[test]
    fn range_is_contained_only_if_each_of_its_numbers_is() {
        let is_in = |number: &u64| (3..260).contains(number) && ![63, 192].contains(number);
        let numbers = of((0..300).filter(is_in));
        for (start, end) in (0..300).flat_map(|start| (start..300).map(move |end| (start, end))) {
            let expected = (start..end).all(|number| is_in(&number));
            assert_eq!(numbers.contains_all(start..end), expected, "{start}..{end}");
        }
        assert_eq!(
            [numbers, of(0..128), of(0..0)].map(|numbers| numbers.last()),
            [Some(259), Some(127), None]
        );
    }

    #[test]
    fn shares_that_were_dealt_one_by_one_add_up_through_a_row() {
        let mut pool = Numbers::default();
        for process in [0, 1, 1, 2] {
            assert!(!pool.contains_all(0..3));
            pool.merge(&of((process..100_000).step_by(3)));
            let row = serde_json::to_string(&pool).unwrap();
            assert!(row.len() < 50_000);
            pool = serde_json::from_str(&row).unwrap();
        }
        assert!(pool.contains_all(0..100_000) && !pool.contains_all(0..100_001));
        assert_eq!(pool.partial.len(), 1);
    }
}
