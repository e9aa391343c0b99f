//! [`Ranges`]: a set of positions.

use std::ops::Range;

use serde::{Deserialize, Serialize};

/// More ranges than this are not kept, so that a row has less than 64 KiB.
const MOST: usize = 1_000;

/// A set of positions in a log.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Ranges(Vec<(u64, u64)>);

impl Ranges {
    /// Adds positions. Beyond 1,000 separate ranges, it drops the shortest, but never the highest, which may still grow.
    pub fn add(&mut self, Range { mut start, mut end }: Range<u64>) {
        if start >= end {
            return;
        }
        self.0.retain(|&(from, to)| {
            let touches = from <= end && start <= to;
            if touches {
                (start, end) = (start.min(from), end.max(to));
            }
            !touches
        });
        self.0.push((start, end));
        self.0.sort_unstable();
        if self.0.len() > MOST {
            let shortest = (0..MOST).min_by_key(|&at| self.0[at].1 - self.0[at].0);
            self.0.remove(shortest.unwrap_or(0));
        }
    }

    /// Removes the positions from `end` on.
    pub fn truncate(&mut self, end: u64) {
        self.0.retain_mut(|(from, to)| {
            *to = end.min(*to);
            from < to
        });
    }

    /// Returns whether there are no positions.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the range that contains a position.
    pub fn around(&self, position: u64) -> Option<Range<u64>> {
        let &(start, end) = self.0.get(self.0.partition_point(|&(_, end)| end <= position))?;
        (start <= position).then_some(start..end)
    }

    /// Returns the ranges in ascending order. None of them is empty, and no two touch.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = Range<u64>> + '_ {
        self.0.iter().map(|&(start, end)| start..end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn touching_ranges_are_joined_and_the_shortest_are_dropped() {
        let mut ranges = Ranges::default();
        for range in [10..20, 0..5, 30..40, 20..30, 7..7] {
            ranges.add(range);
        }
        assert_eq!(ranges.iter().collect::<Vec<_>>(), [0..5, 10..40]);
        assert_eq!([4, 5, 39].map(|at| ranges.around(at)), [Some(0..5), None, Some(10..40)]);

        for start in (100..2_098).step_by(2) {
            ranges.add(start..start + 1);
        }
        assert_eq!(ranges.iter().count(), MOST);
        let kept = [0, 100, 102, 2_096].map(|at| ranges.around(at).is_some());
        assert_eq!(kept, [true, false, true, true]);
    }
}
