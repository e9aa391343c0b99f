//! Changes to a checkpoint that result from resharding, or from another shard's findings.

use std::ops::Range;
use std::time::SystemTime;

use inbox_core::Checkpoint;
use inbox_core::for_consumers::Rereadable;
use inbox_core::operators::{Ranges, Sharding};

use super::replay_status::end_of;
use super::row::Ledger;

/// The state of a partition that all shards' checkpoints support. It stays valid whichever shard each message belonged
/// to, so it is safe to keep when messages move between shards.
pub(crate) struct AgreedState {
    /// Positions that some shards list as finished, but not all. They lose their coverage until a survey finds their
    /// records.
    pub(crate) disputed: Ranges,
    /// For [`Checkpoint::disputed`] and [`Checkpoint::disputed_epoch`].
    pub(crate) ever_disputed: (Range<u64>, u64),
    /// The position from which the shard that is furthest behind still has to check acked messages.
    pub(crate) next: u64,
    pub(crate) passed: Option<Range<u64>>,
    pub(crate) unsurveyed: Option<Range<u64>>,
    pub(crate) is_open: bool,
    /// For each shard, whether it was just added. Empty unless the number of shards has grown.
    pub(crate) added: Vec<bool>,
}

impl Ledger {
    /// Creates a new shard's checkpoint from that of the shard that is furthest ahead. The caller must advance the new
    /// shard's seal and call `set_sealed_at` before writing it.
    pub(crate) fn for_new_shard(
        furthest: &Checkpoint,
        agreed: &AgreedState,
        since: SystemTime,
        now: SystemTime,
    ) -> Self {
        let mut this = Self::new(furthest.clone());
        this.event("new shard", |this| {
            let row = &mut this.row;
            // A closed checkpoint needs no old records, so date it from now. The new shard's canaries are new too, and
            // could not rule out a purge for any earlier time.
            row.complete_at = if agreed.is_open { since } else { now };
            row.written_at = now;
            row.unsurveyed = None;
            row.left_out = Ranges::default();
            row.evidence.unexplained = None;
        });
        this.apply_agreement(agreed, since);
        this
    }

    /// Rolls the checkpoint back to the state that all shards support. Purges must keep the records from `since` on,
    /// which the remaining scans need. This is idempotent, so checkpointers that race to apply it converge.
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
            // Record which shards are new only once. On a later attempt, they already have checkpoints and look like
            // the existing shards.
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

    /// Turns all finished positions into possibly processed ones. Used during resharding for a checkpoint that
    /// describes a different log, because the other shards cannot confirm its coverage.
    pub(crate) fn uncover_all(&mut self) {
        self.event("uncovered", |this| {
            let row = &mut this.row;
            row.passed = 0..row.passed.end.max(end_of(&row.finished));
            row.uncover(&Ranges::from_iter(Some(0..u64::MAX)));
            this.clear_ack_evidence();
        });
    }

    /// Switches the checkpoint to a new sharding, after all shards have applied the [agreed
    /// state](Self::apply_agreement). Earlier messages may have their effects in another shard, so none of them may be
    /// rerun.
    pub(crate) fn adopt_sharding(&mut self, sharding: Sharding) {
        self.event("resharded", |this| {
            this.row.sharding = sharding;
            this.row.set_rereadable(Rereadable::Nothing);
            this.row.renew_generation();
        });
    }

    /// Removes the coverage of `positions`, because the shard that owns those messages has found that it has no record
    /// of them. If they later moved to this shard, we would otherwise skip them.
    pub(crate) fn on_left_out_elsewhere(&mut self, positions: &Ranges) {
        self.event("left out elsewhere", |this| {
            this.row.uncover(positions);
            this.row.evidence.acked.remove(positions.iter());
        });
    }
}
