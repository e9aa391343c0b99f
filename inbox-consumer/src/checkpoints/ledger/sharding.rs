//! Updates a checkpoint after resharding, or when another shard finds that a message was never processed.

use std::ops::Range;
use std::time::SystemTime;

use inbox_core::Checkpoint;
use inbox_core::for_consumers::Rereadable;
use inbox_core::operators::{Ranges, Sharding};

use super::replay_status::end_of;
use super::row::Ledger;

/// What the checkpoints of all shards agree on for one partition. Resharding rolls every checkpoint back to this state,
/// which stays correct no matter which shard a message moves to.
pub(crate) struct AgreedState {
    /// Positions that some shards list as finished, but not all. They stop counting as finished until the
    /// [survey](crate::checkpoints::scan::Survey) finds their records.
    pub(crate) disputed: Ranges,
    /// The history of disagreements between shards about which positions are finished:
    ///
    /// - One range that spans all such positions, from this and earlier reshardings ([`Checkpoint::disputed`]).
    /// - The sequence number of the last resharding that found any ([`Checkpoint::disputed_epoch`]).
    pub(crate) ever_disputed: (Range<u64>, u64),
    /// The position from which the shards must check acked messages for lost commits. This is usually the `next` of the
    /// shard that is furthest behind.
    pub(crate) next: u64,
    pub(crate) passed: Option<Range<u64>>,
    pub(crate) unsurveyed: Option<Range<u64>>,
    pub(crate) is_open: bool,
    /// For each shard, whether it was just added. Empty unless the number of shards has grown.
    pub(crate) added: Vec<bool>,
}

impl Ledger {
    /// Creates a new shard's checkpoint from that of the shard that is furthest ahead.
    ///
    /// Before writing the checkpoint, the caller must write the shard's [seal](crate::checkpoints::evidence::Seal) and
    /// pass its timestamp to `set_sealed_at`.
    pub(crate) fn for_new_shard(
        furthest: &Checkpoint,
        agreed: &AgreedState,
        since: SystemTime,
        now: SystemTime,
    ) -> Self {
        let mut this = Self::new(furthest.clone());
        this.event("new shard", |this| {
            let row = &mut this.row;
            // We rerun a lost message only if we can prove that no record written since `complete_at` has been purged.
            // A new shard can prove that only from now on. Use `now` if possible, which is when all shards stopped
            // cleanly and no older records are needed.
            row.complete_at = if agreed.is_open { since } else { now };
            row.written_at = now;
            row.unsurveyed = None;
            row.left_out = Ranges::default();
            row.evidence.unexplained = None;
        });
        this.apply_agreement(agreed, since);
        this
    }

    /// Rolls the checkpoint back to what all shards agree on, as a step of resharding. This is idempotent, so several
    /// processes may do it at once.
    ///
    /// The rolled-back positions must have their records looked up again. For that, purges will keep all records
    /// written after `since`.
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
            // `shards_since` stores the position from which each shard has been receiving messages. Do not overwrite it
            // if an interrupted resharding is retried. We recognize a new shard by its lack of a checkpoint, and the
            // first attempt may already have created one.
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

    /// Downgrades all finished positions to [in doubt](super::ReplayStatus::InDoubt).
    ///
    /// Resharding keeps a position finished only if all shards agree on it. They cannot if this checkpoint describes a
    /// log that has since been replaced, as when the topic was recreated.
    pub(crate) fn uncover_all(&mut self) {
        self.event("uncovered", |this| {
            let row = &mut this.row;
            row.passed = 0..row.passed.end.max(end_of(&row.finished));
            row.uncover(&Ranges::from_iter(Some(0..u64::MAX)));
            this.clear_ack_evidence();
        });
    }

    /// Switches the checkpoint to a new shard configuration. Call this once all shards have [rolled back to a common
    /// state](Self::apply_agreement).
    ///
    /// Also forbids reprocessing the messages acked so far. Such a message may have been processed in the shard that it
    /// belonged to before, so the lack of a record in this shard does not mean that it was lost.
    pub(crate) fn adopt_sharding(&mut self, sharding: Sharding) {
        self.event("resharded", |this| {
            this.row.sharding = sharding;
            this.row.set_rereadable(Rereadable::Nothing);
            this.row.renew_generation();
        });
    }

    /// Stops counting `positions` as finished, because the shard that owns those messages has no record of them.
    ///
    /// Our checkpoint also lists other shards' messages as finished, assuming that those shards processed them. Without
    /// this correction, we would skip the unprocessed messages if a resharding moved them to us.
    pub(crate) fn on_left_out_elsewhere(&mut self, positions: &Ranges) {
        self.event("left out elsewhere", |this| {
            this.row.uncover(positions);
            this.row.evidence.acked.remove(positions.iter());
        });
    }
}
