//! Updates a checkpoint after resharding, or when another shard finds that a message was never processed.

use std::ops::Range;
use std::time::SystemTime;

use inbox_core::Checkpoint;
use inbox_core::for_consumers::Rereadable;
use inbox_core::operators::{Ranges, Sharding};

use super::replay_status::end_of;
use super::row::Ledger;

/// What the checkpoints of all shards agree on for one partition. It holds whichever shard each message belonged to, so
/// it is safe to keep when resharding moves messages between shards.
pub(crate) struct AgreedState {
    /// Positions that some shards list as finished, but not all. They stop counting as finished until a background scan
    /// finds their records.
    pub(crate) disputed: Ranges,
    /// A range enclosing all positions that the shards have disagreed on in any resharding, and the epoch of the last
    /// such resharding. Stored as [`Checkpoint::disputed`] and [`Checkpoint::disputed_epoch`].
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
    /// Creates a new shard's checkpoint from that of the shard that is furthest ahead. Before writing it, the caller
    /// must update the new shard's seal (the marker record that reveals restores) and pass its time to `set_sealed_at`.
    pub(crate) fn for_new_shard(
        furthest: &Checkpoint,
        agreed: &AgreedState,
        since: SystemTime,
        now: SystemTime,
    ) -> Self {
        let mut this = Self::new(furthest.clone());
        this.event("new shard", |this| {
            let row = &mut this.row;
            // After a clean shutdown, no old records are needed, so date the checkpoint from now. With an earlier time,
            // we could not tell lost records from purged ones, because the new shard's marker records for detecting
            // purges are new too.
            row.complete_at = if agreed.is_open { since } else { now };
            row.written_at = now;
            row.unsurveyed = None;
            row.left_out = Ranges::default();
            row.evidence.unexplained = None;
        });
        this.apply_agreement(agreed, since);
        this
    }

    /// Rolls the checkpoint back to what all shards agree on, as a step of resharding. Makes purges keep the records
    /// from `since` on, which we need to recheck the rolled-back positions. This is idempotent, so processes that race
    /// to apply it converge.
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

    /// Downgrades all finished positions to "possibly processed". Used during resharding if this checkpoint describes a
    /// different log than the other shards' checkpoints, which therefore cannot confirm those positions.
    pub(crate) fn uncover_all(&mut self) {
        self.event("uncovered", |this| {
            let row = &mut this.row;
            row.passed = 0..row.passed.end.max(end_of(&row.finished));
            row.uncover(&Ranges::from_iter(Some(0..u64::MAX)));
            this.clear_ack_evidence();
        });
    }

    /// Switches the checkpoint to a new sharding, once all shards have [rolled back to a common
    /// state](Self::apply_agreement). Forbids reprocessing earlier messages, because one that has no record here may
    /// have been processed in its previous shard.
    pub(crate) fn adopt_sharding(&mut self, sharding: Sharding) {
        self.event("resharded", |this| {
            this.row.sharding = sharding;
            this.row.set_rereadable(Rereadable::Nothing);
            this.row.renew_generation();
        });
    }

    /// Stops counting `positions` as finished, because the shard that owns those messages has no record of them.
    /// Otherwise we would skip them unprocessed if they later moved to this shard.
    pub(crate) fn on_left_out_elsewhere(&mut self, positions: &Ranges) {
        self.event("left out elsewhere", |this| {
            this.row.uncover(positions);
            this.row.evidence.acked.remove(positions.iter());
        });
    }
}
