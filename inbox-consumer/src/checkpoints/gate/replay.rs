//! Decides whether to skip or process deliveries that the broker may be replaying, for example after an offset reset.
//!
//! If a delivery is [in doubt](ReplayStatus::InDoubt) and has no record, we process it with a warning, or stop the
//! consumer under `StopAtLoss`.

use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use inbox_core::{Checkpoint, Delivery, Error, ErrorKind};

use super::partition_gates::{ReplayCheck, ReplayDecisions};
use super::stale;
use crate::checkpoints::ledger::{Ledger, ReplayStatus, in_doubt_until};
use crate::checkpoints::poll::ShardPoll;
use crate::checkpoints::servers::{Failure, LogReader, ShardContext};
use crate::checkpoints::shards::{Confirmation, Shards, disagreement_error};
use crate::engine::options::Checkpointing;

/// Remembers whether we have warned that a replay of old messages in this partition may repeat effects, so that the
/// operator gets one warning per replay.
#[derive(Default)]
pub(crate) struct ReplayTracker {
    doubt: DoubtState,
    /// Whether the current batch of deliveries has already [forced a resharding](Shards::assume_move). We force one
    /// when a message that used to belong to another shard arrives here unannounced. The batch is then retried, and
    /// this flag keeps the retry from forcing another.
    has_assumed_move: bool,
}

#[derive(Default, Clone, Copy)]
enum DoubtState {
    #[default]
    None,
    /// We have warned that the broker is replaying messages that may run a second time. Holds the position that the
    /// replay had reached at our last check. If the position goes back, a new replay has begun, and we warn again.
    Reported(u64),
    /// We have warned that the broker is replaying messages that may run a second time. We still inspect each batch,
    /// because a later message may have moved here from another shard. Such a message must wait until the shards have
    /// merged their checkpoints.
    ///
    /// Holds the first position in the latest batch that may run a second time. Later positions cause no new warning.
    WatchingForMove(u64),
}

/// A batch of one partition's deliveries that are being kept from the workers, with everything needed to decide which
/// of them to skip as already finished.
pub(crate) struct HeldDeliveries<'w, 's> {
    pub(crate) shard: &'w ShardContext,
    pub(crate) log: &'w LogReader,
    pub(crate) shards: &'w Shards,
    pub(crate) poll: &'w ShardPoll<'s>,
    pub(crate) partition: &'w Arc<str>,
    /// The partition's checkpoint. If it lists any of the deliveries as finished, the caller must first have checked
    /// that the broker's log was not truncated or replaced. Otherwise, we could skip a new message at a reused
    /// position.
    pub(crate) checkpoint: &'w Checkpoint,
    pub(crate) checks: &'w [ReplayCheck],
    pub(crate) has_warned_of_skips: &'w AtomicBool,
}

/// A delivery that is not [new](ReplayStatus::New), so it is either finished or [in doubt](ReplayStatus::InDoubt).
#[derive(Clone, Copy)]
struct ReplayedDelivery<'r> {
    /// The delivery's index in [`HeldDeliveries::checks`].
    index: usize,
    check: &'r ReplayCheck,
    is_covered: bool,
}

impl ReplayTracker {
    /// Adjusts an in-memory `checkpoint` so that we warn only once per replay.
    ///
    /// We normally hold back a delivery that is [in doubt](ReplayStatus::InDoubt), and warn if it could run a second
    /// time. After that warning, the returned checkpoint shows the remaining such messages as new, so they go straight
    /// to the workers. We stop adjusting once the replay is past those messages, or the subscription is rewound again.
    pub(crate) fn without_reported_doubt(&mut self, checkpoint: Checkpoint) -> Checkpoint {
        let DoubtState::Reported(next) = self.doubt else {
            return checkpoint;
        };
        if !(next..in_doubt_until(&checkpoint)).contains(&checkpoint.next) {
            self.doubt = DoubtState::None;
            return checkpoint;
        }
        self.doubt = DoubtState::Reported(checkpoint.next);
        let mut ledger = Ledger::new(checkpoint);
        ledger.clear_reported_doubt();
        ledger.into_row()
    }

    /// Decides which of the waiting deliveries to skip as already finished, and reports those that may run a second
    /// time.
    ///
    /// The decision can depend on other shards' checkpoints. Returns `None` if those are not up to date yet, in which
    /// case the caller tries again later.
    pub(crate) async fn decide(&mut self, held: HeldDeliveries<'_, '_>) -> Result<Option<ReplayDecisions>, Failure> {
        let HeldDeliveries {
            shard, log, partition, ..
        } = held;
        let mut skipped = held.stale_and_finished().await?;
        let mut replayed = held.replayed().await?;
        replayed.retain(|delivery| !skipped.contains(&delivery.index));
        if replayed.is_empty() {
            return Ok(Some(ReplayDecisions {
                skipped,
                expected_skips: 0,
            }));
        }
        let Some(confirmation) = held.shards.confirm_replay(log, partition).await? else {
            return Ok(None);
        };
        let is_confirmed = |delivery: &ReplayedDelivery<'_>| {
            delivery.is_covered
                && confirmation.confirms_finished(&*log.inner, delivery.check.position(), &delivery.check.subject)
        };
        let in_doubt = replayed.iter().copied().filter(|delivery| !is_confirmed(delivery));
        let missing = find_missing(shard, in_doubt.collect()).await?;
        if let Some(delivery) = missing.iter().find(|delivery| delivery.is_covered) {
            return Err(disagreement_error(shard, partition, delivery.check.position()));
        }
        if !self.may_run(&held, &confirmation, &missing)? {
            return Ok(None);
        }
        // Skip every delivery that our checkpoint lists as finished. For some of them, we have just found a record, so
        // a worker would normally detect the duplicate too. But a purge could delete that record before the worker gets
        // to it, and the handler would then run again.
        replayed.retain(|delivery| delivery.is_covered);
        if let Some(first) = replayed.first() {
            held.warn_of_skips(first.check.position());
        }
        let last = replayed.last().filter(|last| last.index + 1 == held.checks.len());
        let expected_skips = |position| Some(held.checkpoint.covered_around(position)?.end - position - 1);
        skipped.extend(replayed.iter().map(|delivery| delivery.index));
        skipped.sort_unstable();
        Ok(Some(ReplayDecisions {
            skipped,
            expected_skips: last.and_then(|last| expected_skips(last.check.position())).unwrap_or(0),
        }))
    }

    /// Returns whether the `missing` deliveries may run now. These deliveries have no record and are
    /// [in doubt](ReplayStatus::InDoubt), so we report that their effects may be repeated.
    ///
    /// Returns `false` if one of the messages has moved here from another shard, and the shards have not merged their
    /// checkpoints for this batch yet. The caller retries after that merge.
    fn may_run(
        &mut self,
        held: &HeldDeliveries<'_, '_>,
        confirmation: &Confirmation,
        missing: &[ReplayedDelivery<'_>],
    ) -> Result<bool, Failure> {
        let (checkpoint, has_agreed) = (held.checkpoint, mem::take(&mut self.has_assumed_move));
        let Some(position) = missing.first().map(|first| first.check.position()) else {
            return Ok(true);
        };
        let foreign = confirmation.left_out_elsewhere(checkpoint);
        let has_moved = missing
            .iter()
            .any(|delivery| foreign.around(delivery.check.position()).is_some());
        // Each shard's checkpoint also counts the other shards' messages as finished. An old backup of this shard may
        // therefore list a message as finished that has since moved here unprocessed. If we ran the message now and
        // that backup were restored, its effects would be lost and we would skip it. Have the shards merge their
        // checkpoints first, which lets them recognize such a backup as outdated.
        if has_moved && !has_agreed {
            held.shards.assume_move(held.partition, checkpoint.sharding);
            self.has_assumed_move = true;
            return Ok(false);
        }
        if !matches!(self.doubt, DoubtState::WatchingForMove(last) if last < position) {
            report_possible_repeats(held.shard, held.partition, position, in_doubt_until(checkpoint))?;
        }
        self.doubt = if has_moved || foreign.iter().all(|range| range.end <= position) {
            DoubtState::Reported(checkpoint.next)
        } else {
            DoubtState::WatchingForMove(position)
        };
        Ok(true)
    }
}

impl<'w> HeldDeliveries<'w, '_> {
    /// Returns the indexes of the [stale] deliveries that we can skip as finished.
    async fn stale_and_finished(&self) -> Result<Vec<usize>, Failure> {
        let mut indexes = Vec::new();
        for (index, check) in self.checks.iter().enumerate() {
            if self.checkpoint.covers(check.position()) {
                continue;
            }
            if stale::is_finished(self.log, self.shards, self.poll, self.partition, check).await? {
                self.warn_of_skips(check.position());
                indexes.push(index);
            }
        }
        Ok(indexes)
    }

    /// Returns the deliveries in this batch that, according to the checkpoint, are finished or
    /// [in doubt](ReplayStatus::InDoubt). Omits messages that an operator has asked to run again with `forget`.
    async fn replayed(&self) -> Result<Vec<ReplayedDelivery<'w>>, Failure> {
        let replayed = self.checks.iter().enumerate().filter_map(|(index, check)| {
            let status = check.replay_status(self.checkpoint, &*self.log.inner);
            (status != ReplayStatus::New).then_some(ReplayedDelivery {
                index,
                check,
                is_covered: status == ReplayStatus::Finished,
            })
        });
        let mut replayed: Vec<_> = replayed.collect();
        if !replayed.is_empty() {
            let forgotten = self.poll.forgotten().await?;
            replayed.retain(|delivery| !forgotten.contains(&delivery.check.anchor.id()));
        }
        Ok(replayed)
    }

    fn warn_of_skips(&self, position: u64) {
        if !self.has_warned_of_skips.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                code = "replay_skipped",
                group = %self.shard.store.group(), partition = %self.partition, position,
                help = "Usually no action is needed. To process them again, on purpose or after restoring a backup \
                        that lacked the `inbox_checkpoints` table, run `inbox checkpoints reset` for this group. \
                        Messages that have a record are still skipped. See docs/src/runbooks/replay.md.",
                "the broker is replaying messages that were already processed; skipping them, so no effects are \
                 repeated"
            );
        }
    }
}

async fn find_missing<'r>(
    shard: &ShardContext,
    mut in_doubt: Vec<ReplayedDelivery<'r>>,
) -> Result<Vec<ReplayedDelivery<'r>>, Failure> {
    let to_delivery = |replayed: &ReplayedDelivery<'_>| Delivery::new(replayed.check.anchor.id());
    let deliveries: Vec<Delivery> = in_doubt.iter().map(to_delivery).collect();
    let missing = shard.store.find_missing(&deliveries).await?;
    in_doubt.retain(|replayed| missing.contains(&to_delivery(replayed)));
    Ok(in_doubt)
}

fn report_possible_repeats(shard: &ShardContext, partition: &str, position: u64, until: u64) -> Result<(), Failure> {
    let group = shard.store.group();
    if shard.mode == Checkpointing::StopAtLoss {
        let text = format!(
            "the group {group} gets messages that it may have processed before their records were deleted, in {partition} \
             from position {position} to below {until}; to process them, run once with `Checkpointing::On`, or \
             else move the subscription forward"
        );
        return Err(Failure::Loss(Error::new(ErrorKind::Store, text)));
    }
    tracing::warn!(
        code = "replay_in_doubt",
        %group, partition, position, until,
        help = "If you rewound on purpose because their effects are missing, let this run. Otherwise, stop the \
                consumer, and check your tables for the effects of all messages from offset `position` to just before \
                `until`. Advance the group's offset only to the first message that you still need, because all earlier \
                messages are skipped. See docs/src/runbooks/replay.md.",
        "processing old messages that may have run before their records were purged; if so, their effects are \
         repeating now"
    );
    Ok(())
}
