//! The invariants of every [`Checkpoint`] that a consumer or a purge writes.

use super::{Checkpoint, Rereadable};

impl Checkpoint {
    /// Describes the first invariant that this checkpoint violates, if any.
    ///
    /// A row in the oldest format has no `reached` field, and can violate the invariants that involve that field.
    #[doc(hidden)]
    pub fn broken_invariant(&self) -> Option<&'static str> {
        let all = self
            .invariants_of_positions()
            .into_iter()
            .chain(self.invariants_of_anchors());
        all.filter(|(holds, _)| !holds).map(|(_, name)| name).next()
    }

    fn invariants_of_positions(&self) -> [(bool, &'static str); 5] {
        let is_rereadable = match self.rereadable() {
            Rereadable::From(position) => position <= self.reached,
            Rereadable::Nothing => true,
        };
        let mut only_left_out = self.left_out.clone();
        only_left_out.remove(self.finished.iter());
        let unexplained = self.evidence.unexplained.iter().map(|work| &work.positions);
        let mut pending_ranges = unexplained.chain(self.unsurveyed.iter().map(|work| &work.positions));
        [
            (self.next <= self.reached, "the next position was reached"),
            (
                is_rereadable,
                "lost messages are read again from a position that was reached",
            ),
            (only_left_out == self.left_out, "nothing is both finished and left out"),
            (self.passed.start <= self.passed.end, "the passed positions are a range"),
            (
                pending_ranges.all(|range| !range.is_empty()),
                "no work is left that is empty",
            ),
        ]
    }

    fn invariants_of_anchors(&self) -> [(bool, &'static str); 4] {
        let earlier = &self.evidence.earlier_anchors;
        let end = self.recognized_until();
        let all = earlier.iter().chain(&self.anchor);
        let has_other_anchors = !earlier.is_empty() || self.checked_anchor.is_some();
        [
            (all.is_sorted_by(|a, b| a.position < b.position), "the anchors ascend"),
            (
                self.anchor.is_some() || !has_other_anchors,
                "only a checkpoint with an anchor has further ones",
            ),
            (
                self.checked_anchor.is_none_or(|anchor| anchor.position < end),
                "the checked anchor is not beyond the newest",
            ),
            (
                self.former.iter().all(|former| former.recognized_until <= end),
                "the newest anchor recognizes all that former filters skip",
            ),
        ]
    }
}
