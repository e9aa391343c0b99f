//! Notices a restore of the records that has left newer checkpoints in place. These would skip messages without effects.
//!
//! The checkpoints name a *witness*: the newest record that a consumer has seen. It is replaced only after a look at it.
//! Purges delete the oldest records first, and a restore takes the newest away. So if the witness is gone, and an older
//! record is not, the checkpoints are too new. If no older one is left, either may have happened, and a warning says so.

use std::mem;
use std::time::Duration;

use inbox_core::for_consumers::{Canary, CheckpointTable};
use inbox_core::operators::Ranges;
use inbox_core::{Checkpoint, Error, ErrorKind, MessageId, Result};
use tokio::time::{Instant, sleep, timeout};

use super::keeper::Setup;
use super::servers::Failure;
use super::{Checkpointing, notes};

/// A purge deletes records that are closer together than this in any order.
const PURGE_DISORDER: Duration = Duration::from_secs(120);

/// Ages of records are not more exact than this.
const ROUNDING: Duration = Duration::from_secs(1);

/// How long to wait for somebody who is changing records: a purge, a `forget`, or a retry that holds a lock.
const PATIENCE: Duration = Duration::from_secs(1);

/// How often the witness is looked up during a replay.
const REPLAY_INTERVAL: Duration = Duration::from_secs(1);

const MOST_CANDIDATES: usize = 32;

/// How often a checkpoint is written beside the consumer that keeps it.
const ATTEMPTS: usize = 20;

/// Why the witness is updated.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Occasion {
    /// There may be a newer one.
    Round,
    /// Deliveries are about to be skipped.
    Replay,
    /// It is looked up in any case.
    Check,
}

/// What an update means for the checkpoints that were read before it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Valid,
    Outdated,
}

#[derive(Default)]
pub(super) struct Witness {
    /// Recently finished messages. Not only the last, because a second copy has an old record.
    candidates: Vec<MessageId>,
    /// The witness at the last update.
    seen: Option<Canary>,
    checked_for_replay: Option<Instant>,
}

impl Witness {
    pub(super) fn propose(&mut self, finished: impl Iterator<Item = MessageId>) {
        self.candidates.extend(finished);
        self.candidates
            .drain(..self.candidates.len().saturating_sub(MOST_CANDIDATES));
    }

    /// Looks the witness up if that is due, or if there may be a newer one, which then takes its place.
    pub(super) async fn update<'s>(
        &mut self,
        setup: &'s Setup,
        table: &mut CheckpointTable<'s>,
        occasion: Occasion,
    ) -> Result<Verdict, Failure> {
        let mut notes = table.notes()?;
        let is_recent = |time: Instant| time.elapsed() < REPLAY_INTERVAL;
        let is_due = match occasion {
            Occasion::Round => false,
            Occasion::Replay => !self.checked_for_replay.is_some_and(is_recent),
            Occasion::Check => true,
        };
        // Canaries keep the witness of an idle group from being purged.
        let canary = notes::newest_canary(&notes).filter(|canary| notes.witness.is_none_or(|old| old.at < canary.at));
        // One consumer is enough to renew it.
        let is_left_alone = mem::replace(&mut self.seen, notes.witness) == notes.witness;
        if !(is_due || is_left_alone && (canary.is_some() || !self.candidates.is_empty())) {
            return Ok(Verdict::Valid);
        }

        let old: Vec<_> = notes.witness.iter().map(Canary::id).collect();
        let mut all = [old.as_slice(), &self.candidates].concat();
        all.extend(canary.map(|canary| canary.id()));
        let records = match timeout(PATIENCE, setup.store.records(&all)).await {
            Ok(Ok(records)) => records,
            _ if is_due => setup.store.records(&old).await?,
            _ => return Ok(Verdict::Valid),
        };
        let mut verdict = Verdict::Valid;
        if let Some(missing) = notes.witness.filter(|old| !records.contains_key(&old.id())) {
            verdict = explain(setup, table, missing).await?;
            // It stays until a canary can take its place. Without a witness, a restore would go unnoticed.
            if table.notes()?.witness != Some(missing) || !notes::update(setup, table).await? {
                return Ok(verdict);
            }
            notes = table.notes()?;
            notes.witness = notes::newest_canary(&notes);
        }
        if occasion == Occasion::Replay && verdict == Verdict::Valid {
            self.checked_for_replay = Some(Instant::now());
        }

        let with_time = |id: &MessageId| Some(Canary::of(*id, (*records.get(id)?)?));
        let canary = canary.filter(|canary| records.contains_key(&canary.id()));
        let newer = self.candidates.iter().filter_map(with_time).chain(canary);
        notes.witness = newer.chain(notes.witness).max_by_key(|witness| witness.at);
        if table.write_notes(&notes).await? {
            self.candidates.clear();
            self.seen = notes.witness;
        }
        Ok(verdict)
    }
}

/// Finds out why the witness is gone, and acts on that. It reads the table again.
async fn explain<'s>(setup: &'s Setup, table: &mut CheckpointTable<'s>, witness: Canary) -> Result<Verdict, Failure> {
    let mut is_restored = has_older_record(setup, table, witness).await?;
    if is_restored {
        sleep(PATIENCE).await;
        // A purge that was under way has ended now. But ours spares a young witness, and may just have deleted the backup.
        is_restored = has_older_record(setup, table, witness).await?
            || setup.retention.is_some_and(|retention| age(table, witness) < retention);
    }
    // A failover since the first read has taken the witness away together with its checkpoints.
    if table.notes()?.witness != Some(witness) {
        return Ok(Verdict::Outdated);
    }
    let is_empty = |checkpoint: &Checkpoint| checkpoint.finished.iter().next().is_none();
    let checkpoints = table.checkpoints()?;
    // After a reset, the witness speaks for nothing. Empty checkpoints can also be the work of a consumer that has crashed
    // before it could say why.
    if checkpoints.is_empty() || (!is_restored && checkpoints.iter().all(is_empty)) {
        return Ok(Verdict::Outdated);
    }
    if table.forgotten().await?.contains(&witness.id()) {
        return Ok(Verdict::Valid);
    }
    let (group, newest) = (setup.store.group(), humantime::format_rfc3339_seconds(witness.at));
    if !is_restored {
        tracing::warn!(
            %group, %newest,
            "the group's records are gone, up to its newest. After a purge or an expiry, all is well. If they were restored \
             from a backup without the checkpoints, effects are missing and a replay would skip them: run `inbox checkpoints \
             reset` for this group, and rewind it to the time of the backup"
        );
        return Ok(Verdict::Valid);
    }
    if setup.mode == Checkpointing::StopAtLoss {
        let text = format!(
            "the database was restored without the checkpoints of the group {group}, and has lost commits up to {newest}; \
             run `inbox checkpoints reset`, and rewind the group to the time of the backup to process these messages again"
        );
        return Err(Failure::Loss(Error::new(ErrorKind::Store, text)));
    }
    if empty_checkpoints(setup, table, witness).await? {
        setup.counts.unchecked(group, 1);
        tracing::error!(
            %group, %newest,
            "the newest record is gone although older ones remain, so the database was restored without its checkpoints; \
             they begin again. Rewind the group to the time of the backup, and the missing messages are processed"
        );
    }
    Ok(Verdict::Outdated)
}

/// Returns whether there is a record that would have been deleted before the witness. It reads the table again.
async fn has_older_record<'s>(setup: &'s Setup, table: &mut CheckpointTable<'s>, witness: Canary) -> Result<bool> {
    let canaries = table.notes()?.canaries;
    let ids: Vec<_> = canaries.iter().map(Canary::id).chain([notes::fixed_id()]).collect();
    let records = setup.store.records(&ids).await?;
    // A backup from before the first checkpoint has no canaries.
    let oldest = setup.store.age_of_oldest().await?;
    *table = setup.table().await?;

    let age = age(table, witness);
    // Where records expire, older ones can be from a time with a longer expiry.
    if setup.expiry.is_some_and(|expiry| age >= expiry) {
        return Ok(false);
    }
    let may_be_purged = setup.retention.is_some_and(|retention| age >= retention);
    let margin = if may_be_purged { PURGE_DISORDER } else { Duration::ZERO };
    let listed = |id| canaries.iter().find(|canary| canary.id() == id).map(|canary| canary.at);
    let times = records.into_iter().filter_map(|(id, at)| at.or_else(|| listed(id)));
    let oldest = oldest.and_then(|age| (table.now() + ROUNDING).checked_sub(age));
    Ok(times.chain(oldest).any(|at| at + margin < witness.at))
}

fn age(table: &CheckpointTable<'_>, witness: Canary) -> Duration {
    table.now().duration_since(witness.at).unwrap_or_default()
}

/// Lets only records skip messages. Returns `false` if the checkpoints have come to have another witness.
async fn empty_checkpoints<'s>(setup: &'s Setup, table: &mut CheckpointTable<'s>, witness: Canary) -> Result<bool> {
    'all: for first in table.checkpoints()? {
        for _ in 0..ATTEMPTS {
            let Some(mut checkpoint) = table.checkpoint(&first.subscription, &first.partition)? else {
                continue 'all;
            };
            (checkpoint.finished, checkpoint.anchor, checkpoint.checked_anchor) = (Ranges::default(), None, None);
            checkpoint.renew_generation();
            if table.write(&checkpoint).await? {
                continue 'all;
            }
            *table = setup.table().await?;
            if table.notes()?.witness != Some(witness) {
                return Ok(false);
            }
        }
        let text =
            "the database was restored without its checkpoints, which keep changing; stop the group's other consumers";
        return Err(Error::new(ErrorKind::Conflict, text));
    }
    Ok(true)
}
