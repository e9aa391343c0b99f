//! The events that other shards cause.

use std::ops::Range;
use std::time::SystemTime;

use inbox_core::Checkpoint;
use inbox_core::for_consumers::Rereadable;
use inbox_core::operators::{Ranges, Sharding};

use super::replay_status::end_of;
use super::row::Ledger;

/// What the checkpoints of all shards say of a partition, whichever shard a message has belonged to.
pub(crate) struct AgreedState {
    /// Some shards count these positions as finished, but not all. Only a record can cover them again.
    pub(crate) disputed: Ranges,
    /// For [`Checkpoint::disputed`] and [`Checkpoint::disputed_epoch`].
    pub(crate) ever_disputed: (Range<u64>, u64),
    /// Where the earliest gap begins.
    pub(crate) next: u64,
    pub(crate) passed: Option<Range<u64>>,
    pub(crate) unsurveyed: Option<Range<u64>>,
    pub(crate) is_open: bool,
    /// For each shard, whether it is new. Empty unless there are more than before.
    pub(crate) added: Vec<bool>,
}

impl Ledger {
    /// Creates the checkpoint of a new shard from that of another one. It still needs a seal.
    pub(crate) fn for_new_shard(
        furthest: &Checkpoint,
        agreed: &AgreedState,
        since: SystemTime,
        now: SystemTime,
    ) -> Self {
        let mut this = Self::new(furthest.clone());
        this.event("new shard", |this| {
            let row = &mut this.row;
            // A closed checkpoint needs no records, and this shard's canaries are new.
            row.complete_at = if agreed.is_open { since } else { now };
            row.written_at = now;
            row.unsurveyed = None;
            row.left_out = Ranges::default();
            row.evidence.unexplained = None;
        });
        this.apply_agreement(agreed, since);
        this
    }

    /// Goes back to what all shards say. Their gaps and surveys need the records from `since` on. Doing that again changes
    /// nothing, so keepers that race come to an end.
    pub(crate) fn apply_agreement(&mut self, agreed: &AgreedState, since: SystemTime) {
        self.event("agreed", |this| {
            this.clear_ack_evidence();
            let row = &mut this.row;
            row.uncover(&agreed.disputed);
            row.disputed = agreed.ever_disputed.0.clone();
            row.disputed_epoch = agreed.ever_disputed.1;
            row.is_open = agreed.is_open;
            row.passed = agreed.passed.clone().unwrap_or(row.passed.clone());
            if agreed.next < row.next {
                row.next = agreed.next;
                row.complete_at = since;
            }
            // A later keeper cannot tell the new shards from the others.
            if row.shards_since.len() != agreed.added.len() {
                let since = |is_new: &bool| if *is_new { agreed.next } else { 0 };
                row.shards_since = agreed.added.iter().map(since).collect();
            }
            let current = row.unsurveyed.as_ref().map(|unsurveyed| &unsurveyed.positions);
            if let Some(unsurveyed) = agreed.unsurveyed.clone().filter(|range| Some(range) != current) {
                row.add_unsurveyed(unsurveyed, since);
            }
        });
    }

    /// It speaks of another log, so the other shards cannot confirm what it has finished.
    pub(crate) fn uncover_all(&mut self) {
        self.event("uncovered", |this| {
            let row = &mut this.row;
            row.passed = 0..row.passed.end.max(end_of(&row.finished));
            row.uncover(&Ranges::from_iter(Some(0..u64::MAX)));
            this.clear_ack_evidence();
        });
    }

    /// All shards have [agreed](Self::apply_agreement), so messages may move.
    pub(crate) fn adopt_sharding(&mut self, sharding: Sharding) {
        self.event("resharded", |this| {
            this.row.sharding = sharding;
            this.row.set_rereadable(Rereadable::Nothing);
            this.row.renew_generation();
        });
    }

    /// Another shard has left these messages out, although they are its own.
    pub(crate) fn on_left_out_elsewhere(&mut self, positions: &Ranges) {
        self.event("left out elsewhere", |this| {
            this.row.uncover(positions);
            this.row.evidence.acked.remove(positions.iter());
        });
    }
}
