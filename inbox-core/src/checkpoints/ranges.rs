//! [`Ranges`]: a set of positions.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The maximum number of ranges in a [`Page`]. A page must fit in one database row in both of its JSON encodings: as
/// deltas, and as `(start, end)` pairs.
const MAX_RANGES_PER_PAGE: usize = 1_000;

/// A set of positions in a log, stored as ranges. It uses about four bytes per range, and clones share that memory.
#[derive(Clone, Default)]
pub struct Ranges {
    /// The ranges in ascending order, split into pages so that an update only re-encodes the pages it touches.
    pub(super) pages: Vec<Page>,
}

/// A non-empty, delta-encoded run of consecutive ranges.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Page {
    /// The positions from the start of the page's first range to the end of its last range.
    pub(super) span: Range<u64>,
    /// The range bounds (start, end, start, and so on) as a JSON array. Each bound is stored as its difference from the
    /// previous bound, or from zero for the first.
    pub(super) deltas: Arc<str>,
}

impl Page {
    fn pack(ranges: &[Range<u64>]) -> Option<Self> {
        let span = ranges.first()?.start..ranges.last()?.end;
        let bounds = ranges.iter().flat_map(|range| [range.start, range.end]);
        let deltas = bounds.scan(0, |before, bound| Some(bound - std::mem::replace(before, bound)));
        let deltas = serde_json::to_string(&deltas.collect::<Vec<u64>>()).ok()?.into();
        Some(Self { span, deltas })
    }

    /// Decodes the page. A corrupt page yields no ranges, so that it can never cause a message to be skipped.
    fn unpack(&self) -> Vec<Range<u64>> {
        let deltas: Vec<u64> = serde_json::from_str(&self.deltas).unwrap_or_default();
        let ranges = deltas.chunks_exact(2).scan(0_u64, |end, pair| {
            let start = end.checked_add(pair[0])?;
            *end = start.checked_add(pair[1])?;
            Some(start..*end)
        });
        let ranges: Vec<_> = ranges.collect();
        let is_intact = ranges.last().is_some_and(|last| last.end == self.span.end);
        if is_intact { ranges } else { Vec::new() }
    }
}

#[derive(Clone, Copy)]
enum Change {
    Add,
    Remove,
}

impl Ranges {
    /// Adds positions. For many ranges, [`extend`](Extend::extend) is faster.
    pub fn add(&mut self, positions: Range<u64>) {
        self.extend([positions]);
    }

    /// Removes all positions in `ranges`. This is fastest if the ranges are in ascending order.
    pub fn remove(&mut self, ranges: impl IntoIterator<Item = Range<u64>>) {
        self.change(Change::Remove, ranges);
    }

    /// Removes all positions at or above `end`.
    pub fn truncate(&mut self, end: u64) {
        self.pages.retain(|page| page.span.start < end);
        self.remove(Some(end..u64::MAX));
    }

    /// Returns whether there are no positions.
    pub fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    /// Returns the range that contains a position.
    pub fn around(&self, position: u64) -> Option<Range<u64>> {
        let page = self
            .pages
            .get(self.pages.partition_point(|page| page.span.end <= position))?;
        page.unpack().into_iter().find(|range| range.contains(&position))
    }

    /// Returns the ranges in ascending order. They are never empty, overlapping or adjacent.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = Range<u64>> + '_ {
        self.pages.iter().flat_map(Page::unpack)
    }

    fn change(&mut self, change: Change, ranges: impl IntoIterator<Item = Range<u64>>) {
        let mut ranges = ranges.into_iter().filter(|range| !range.is_empty()).peekable();
        while let Some(first) = ranges.peek() {
            let indexes = self.pages_for(first);
            let before: Vec<_> = self.pages[indexes.clone()].iter().flat_map(Page::unpack).collect();
            let mut after = before.clone();
            while let Some(range) = ranges.next_if(|range| self.pages_for(range) == indexes) {
                change.apply(&mut after, range);
                if after.len() > before.len() + MAX_RANGES_PER_PAGE {
                    break;
                }
            }
            if after != before {
                // Fill the pages evenly, so that each has room for more ranges.
                let length = after
                    .len()
                    .div_ceil(after.len().div_ceil(MAX_RANGES_PER_PAGE).max(1))
                    .max(1);
                self.pages.splice(indexes, after.chunks(length).filter_map(Page::pack));
            }
        }
    }

    /// Returns the indexes of the pages to rewrite when `range` is added or removed.
    ///
    /// These are the pages that overlap or adjoin `range`. If there are none, we pick a neighboring page to insert
    /// into. The result is empty only if the set has no pages.
    fn pages_for(&self, range: &Range<u64>) -> Range<usize> {
        let first = self.pages.partition_point(|page| page.span.end < range.start);
        let end = self.pages.partition_point(|page| page.span.start <= range.end);
        if first < end {
            first..end
        } else {
            first.saturating_sub(1)..first.max(1).min(self.pages.len())
        }
    }
}

impl Change {
    fn apply(self, ranges: &mut Vec<Range<u64>>, Range { start, end }: Range<u64>) {
        let indexes =
            ranges.partition_point(|range| range.end < start)..ranges.partition_point(|range| range.start <= end);
        let touched = &ranges[indexes.clone()];
        let low = touched.first().map_or(start, |first| first.start.min(start));
        let high = touched.last().map_or(end, |last| last.end.max(end));
        let new = match self {
            Self::Add => [low..high, high..high],
            Self::Remove => [low..start, end..high],
        };
        ranges.splice(indexes, new.into_iter().filter(|range| !range.is_empty()));
    }
}

impl Extend<Range<u64>> for Ranges {
    fn extend<I: IntoIterator<Item = Range<u64>>>(&mut self, ranges: I) {
        self.change(Change::Add, ranges);
    }
}

impl FromIterator<Range<u64>> for Ranges {
    fn from_iter<I: IntoIterator<Item = Range<u64>>>(ranges: I) -> Self {
        let mut all = Self::default();
        all.extend(ranges);
        all
    }
}

impl PartialEq for Ranges {
    fn eq(&self, other: &Self) -> bool {
        // Compare from the end, where most changes are.
        self.pages == other.pages || self.iter().rev().eq(other.iter().rev())
    }
}

impl Eq for Ranges {}

impl fmt::Debug for Ranges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

/// Serializes the ranges as a list of `(start, end)` pairs.
impl Serialize for Ranges {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let pairs: Vec<_> = self.iter().map(|range| (range.start, range.end)).collect();
        pairs.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Ranges {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let pairs = Vec::<(u64, u64)>::deserialize(deserializer)?;
        Ok(pairs.into_iter().map(|(start, end)| start..end).collect())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    const POSITIONS: usize = 12_000;

    /// Generates an add (`true`) or a remove (`false`) of evenly spaced ranges of equal length, like a comb's teeth.
    fn comb() -> impl Strategy<Value = (bool, Vec<Range<u64>>)> {
        let fine = (1..3_u64, 0..3_u64, 0..3_000_u64);
        let coarse = (0..3_000_u64, 0..3_000_u64, 1..3_u64);
        let shape = (
            any::<[bool; 2]>(),
            0..POSITIONS as u64,
            prop_oneof![3 => fine, 1 => coarse],
        );
        shape.prop_map(|([is_added, is_reversed], first, (length, distance, count))| {
            let starts = (0..count).map(|index| first + index * (length + distance));
            let ranges = starts.map(|start| start..start + length);
            let mut ranges: Vec<_> = ranges.filter(|range| range.end <= POSITIONS as u64).collect();
            if is_reversed {
                ranges.reverse();
            }
            (is_added, ranges)
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(60) })]

        #[test]
        fn ranges_are_those_of_a_list_of_flags(changes in prop::collection::vec(comb(), 1..10), end in 0..POSITIONS) {
            let (mut ranges, mut flags) = (Ranges::default(), vec![false; POSITIONS]);
            for (is_added, changed) in changes {
                for position in changed.iter().cloned().flatten() {
                    flags[usize::try_from(position).unwrap()] = is_added;
                }
                if is_added { ranges.extend(changed) } else { ranges.remove(changed) }
                assert_same(&ranges, &flags);
            }
            ranges.truncate(end as u64);
            assert_same(&ranges, &flags[..end]);
            prop_assert_eq!(&serde_json::from_value::<Ranges>(serde_json::to_value(&ranges).unwrap()).unwrap(), &ranges);
        }
    }

    fn assert_same(ranges: &Ranges, flags: &[bool]) {
        let (mut expected, mut start) = (Vec::new(), 0);
        for run in flags.chunk_by(|a, b| a == b) {
            let end = start + run.len() as u64;
            expected.extend(run[0].then_some(start..end));
            start = end;
        }
        assert_eq!(ranges.iter().collect::<Vec<_>>(), expected);
        assert!(
            ranges
                .pages
                .iter()
                .all(|page| page.unpack().len() <= MAX_RANGES_PER_PAGE)
        );
        for page in &ranges.pages {
            for position in [page.span.start, page.span.end - 1, page.span.end] {
                let around = expected.iter().find(|range| range.contains(&position));
                assert_eq!(ranges.around(position).as_ref(), around);
            }
        }
    }
}
