//! Finds the checkpoint with which a track begins.

use inbox_core::Checkpoint;
use inbox_core::for_consumers::{Canary, GroupNotes};
use inbox_core::operators::{Anchor, Sharding};

use super::crew::Crew;
use crate::checkpoints::evidence::recognize;
use crate::checkpoints::ledger::{
    Absence, Former, IdChange, Kind, Ledger, Look, OtherIds, Recognition, end_of, is_former_of,
};
use crate::checkpoints::round::Round;
use crate::checkpoints::servers::{Failure, Reader, Site};

/// Creates the checkpoint of a partition that has none. If this process `has_had` one, somebody has just reset or restored it.
pub(super) async fn first_checkpoint(
    log: &Reader,
    Crew { site, shards, .. }: &Crew<'_>,
    round: &Round<'_>,
    look: &Look<'_>,
    sharding: Sharding,
    has_had: bool,
) -> Result<Ledger, Failure> {
    let (progress, partition) = (look.progress, &*look.progress.partition);
    let own_acks = progress.own_since.filter(|since| *since < progress.floor);
    let absence = match (round.reset_at(partition).await, own_acks.zip(round.name.as_ref())) {
        (Some(_), _) if has_had => Absence::ResetMeanwhile,
        (Some(position), _) => Absence::Reset(position),
        // No delivery passes before its partition has a checkpoint.
        (None, Some((position, name))) if shards.have_always_been_one(sharding) => {
            let first = log
                .read(partition, position..progress.floor)
                .await?
                .messages
                .into_iter()
                .next();
            let published_at = first.and_then(|first| first.message.published_at);
            Absence::Lost {
                position,
                delivered_after: published_at.map_or(name.since, |time| time.min(look.now).max(name.since)),
            }
        }
        (None, _) => {
            shards.check_absence(site, partition).await?;
            Absence::Unknown
        }
    };
    let others = round.stored(partition);
    let mut ledger = Ledger::first(&log.subscription, look, sharding, absence, others);
    if others.is_empty() && has_old_records(site, round) {
        // Its deliveries must not wait for a log that cannot be read.
        let end = match log.end(partition).await {
            Err(Failure::Log(_)) => u64::MAX,
            end => end?,
        };
        ledger.may_be_a_mirror(end);
    }
    Ok(ledger)
}

/// Returns whether the group has worked for so long that purges may soon delete records.
fn has_old_records(site: &Site, round: &Round<'_>) -> bool {
    let old = site.retention.map_or(GroupNotes::INTERVAL, |retention| retention / 2);
    let is_old = |canary: &Canary| round.now.duration_since(canary.at).is_ok_and(|age| age > old);
    round.notes.canary_died_at.is_some() || round.notes.canaries.iter().any(is_old)
}

/// The checkpoints of the logs that have had a partition's name before.
pub(super) struct FormerLogs<'f> {
    all: Vec<&'f Checkpoint>,
    /// The one whose log has returned as a whole, so that the subscription's own row replaces it.
    returned: Option<&'f Checkpoint>,
}

impl<'f> FormerLogs<'f> {
    pub(super) fn of(subscription: &str, stored: &'f [Checkpoint]) -> Self {
        Self {
            all: stored.iter().filter(|one| is_former_of(subscription, one)).collect(),
            returned: None,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Makes the ledger speak of today's log, with as much coverage as the anchors of any checkpoint confirm. What the log does
    /// not confirm is shelved first. Returns `false` if that write has failed its comparison.
    pub(super) async fn follow_log(
        &mut self,
        log: &Reader,
        round: &Round<'_>,
        look: &Look<'_>,
        ledger: &mut Ledger,
        own: Recognition,
    ) -> Result<bool, Failure> {
        let mut best = None;
        let mut until = own.until(ledger.row());
        for former in &self.all {
            if until < former.recognized_until() {
                let recognition = recognize(log, former, &[], look.unacked()).await?;
                if until < recognition.until(former) {
                    best = Some((*former, recognition));
                    until = recognition.until(former);
                }
            }
        }
        let is_needed = is_needed_later(log, look, ledger.row(), own).await?;
        let is_replaced = is_needed || (best.is_some() && own != Recognition::Same);
        let former = best.map(|(former, _)| former);
        let recognition = best.map_or(own, |(_, its)| its);
        let other_ids = match own {
            Recognition::Other {
                with_other_id: Some(anchor),
                log_end,
                ..
            } => Some(OtherIds {
                anchor,
                former,
                confirmed: recognition.confirmed(former.unwrap_or(ledger.row())),
                log_end,
            }),
            _ => None,
        };
        let why = other_ids.map_or(Former::Log, |_| Former::Ids);
        if is_replaced && !self.shelve(round, look, ledger, why, former).await? {
            return Ok(false);
        }
        self.returned = former.filter(|_| !matches!(recognition, Recognition::Other { .. }));
        if let Some(other_ids) = other_ids {
            ledger.ids_changed(look, other_ids);
            return Ok(true);
        }
        if let Some(former) = former {
            ledger.returned(look, former);
        }
        ledger.recognized(look, recognition);
        if let Some(change) = IdChange::last(&log.subscription, round.stored(&look.progress.partition)) {
            ledger.ids_confirmed(look, change);
        }
        Ok(true)
    }

    /// Keeps a copy of a checkpoint for the return of its log. Returns `false` if that write has failed its comparison.
    pub(super) async fn shelve(
        &self,
        round: &Round<'_>,
        look: &Look<'_>,
        ledger: &Ledger,
        why: Former,
        in_use: Option<&Checkpoint>,
    ) -> Result<bool, Failure> {
        Ok(ledger.row().anchor.is_none() || round.write(&ledger.shelved(look, why, &self.all, in_use)).await?)
    }

    /// Call this after the ledger is written.
    pub(super) async fn clean_up(&self, round: &Round<'_>) -> Result<(), Failure> {
        if let Some(returned) = self.returned {
            round.remove(returned).await?;
        }
        Ok(())
    }
}

/// Returns whether a checkpoint has to be shelved before it follows the log: because its own log may return, or because
/// processes may still hold replayed messages that a truncation has taken.
pub(super) async fn is_needed_later(
    log: &Reader,
    look: &Look<'_>,
    row: &Checkpoint,
    recognition: Recognition,
) -> Result<bool, Failure> {
    match recognition {
        Recognition::Other { .. } | Recognition::Empty => Ok(true),
        // A shared subscription stays beyond the new end, so that a truncation looks like a deletion.
        Recognition::Deleted { has_older: true, .. } if look.kind != Kind::Owned => {
            let first_unacked = row.next.min(look.progress.floor);
            let may_replay = first_unacked < end_of(&row.finished) || row.tenure != look.progress.tenure;
            Ok(may_replay && log.end(&row.partition).await? < row.recognized_until())
        }
        Recognition::Deleted { .. } | Recognition::Same => Ok(false),
    }
}

/// Returns whether no delivery may pass before the checkpoint has an anchor, which shows other processes the ids of
/// this one. A shared subscription needs that only once, because a work queue deletes each anchor's message at its ack.
pub(super) fn needs_first_anchor(kind: Kind, row: &Checkpoint) -> bool {
    row.anchor.is_none() && (kind == Kind::Owned || row.evidence.unrecognized_until == 0)
}

/// Returns the next message as the anchor of a checkpoint that has none. Otherwise, a backup from before the first ack could
/// not show which log has the backlog.
pub(super) async fn first_anchor(log: &Reader, checkpoint: &Checkpoint) -> Result<Option<Anchor>, Failure> {
    match log.anchor_at(&checkpoint.partition, checkpoint.next).await {
        // The first ack brings one too.
        Err(Failure::Log(_)) => Ok(None),
        anchor => anchor,
    }
}
