//! [`Seal`]: notices a restore of the records that has left newer checkpoints in place. These would skip messages without
//! effects.
//!
//! The *seal* is a record without a message. It gets a later time after the commits that a checkpoint is about to cover, and
//! the checkpoint names that time. So a backup of the records has either all these commits, or a seal with an earlier time.

use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::CheckpointTable;
use inbox_core::{Checkpoint, Claim, Error, ErrorKind, Key, Processed, Result, from_ticks, to_ticks};
use tokio::time::sleep;

use super::Checkpointing;
use super::servers::Failure;
use super::setup::Setup;

/// The precision of a seal's time.
const TICK: Duration = Duration::from_millis(1);

/// A purge deletes records that are closer together than this in any order.
const PURGE_DISORDER: Duration = Duration::from_secs(120);

/// Ages of records are not more exact than this.
const ROUNDING: Duration = Duration::from_secs(1);

/// How long to wait for the end of a purge that is under way.
const PATIENCE: Duration = Duration::from_secs(1);

/// How often a step is tried beside consumers that change the seal too.
const ATTEMPTS: usize = 20;

/// What a keeper knows of the seal.
#[derive(Default, Clone, Copy)]
pub(super) enum Seal {
    #[default]
    Unknown,
    /// It had this time.
    Seen(SystemTime),
    /// It was given this time after all commits that the keeper knows of.
    Fresh(SystemTime),
}

impl Seal {
    /// Notes that the keeper is about to learn of more commits.
    pub(super) const fn expect_commits(&mut self) {
        if let Self::Fresh(time) = *self {
            *self = Self::Seen(time);
        }
    }

    /// Returns a time that the seal was given after all commits that the keeper knows of.
    pub(super) async fn after_commits(
        &mut self,
        setup: &Setup,
        table: &CheckpointTable<'_>,
    ) -> Result<SystemTime, Failure> {
        if let Self::Fresh(time) = *self {
            return Ok(time);
        }
        let key = key(setup);
        let mut named = newest_time(&table.checkpoints()?);
        for _ in 0..ATTEMPTS {
            if let Self::Seen(seen) = *self {
                // A seal that is older than a checkpoint keeps its time until that is explained.
                let expected = named.map_or(seen, |named| named.max(seen));
                let new = from_ticks(to_ticks(table.now().max(expected + TICK), TICK), TICK).unwrap_or(expected);
                let stored = setup.store.redate_record(&key, expected, new).await?;
                *self = stored.map_or(Self::Unknown, Self::Fresh);
            }
            if let Self::Fresh(time) = *self {
                return Ok(time);
            }
            named = newest_time(&self.verified_table(setup).await?.checkpoints()?);
            if matches!(self, Self::Unknown) {
                setup.store.record(key.id()).await?;
            }
        }
        Err(keeps_changing().into())
    }

    /// Reads the checkpoints, and first empties those that are newer than the records.
    pub(super) async fn verified_table<'s>(&mut self, setup: &'s Setup) -> Result<CheckpointTable<'s>, Failure> {
        let mut has_reported = false;
        for _ in 0..ATTEMPTS {
            // In this order, because a consumer that finds a restore empties the checkpoints before it changes the seal.
            let time = look(setup).await?;
            let mut table = setup.table().await?;
            let mut newer = table.checkpoints()?;
            newer.retain(|checkpoint| sealed_at(checkpoint) > time);
            let Some(newest) = newest_time(&newer) else {
                *self = time.map_or(Self::Unknown, Self::Seen);
                return Ok(table);
            };
            let is_restored = time.is_some() || has_older_record(setup, newest).await?;
            // Another consumer may have written both the seal and a checkpoint in between.
            if look(setup).await? != time {
                continue;
            }
            if !is_restored {
                replace(setup, newest).await?;
                continue;
            }
            if !std::mem::replace(&mut has_reported, true) {
                report_restore(setup, newest)?;
            }
            for mut checkpoint in newer {
                checkpoint.cover_nothing(table.now());
                checkpoint.renew_generation();
                table.write(&checkpoint).await?;
            }
        }
        Err(keeps_changing().into())
    }
}

fn key(setup: &Setup) -> Key {
    Key::new(setup.store.group().clone(), CheckpointTable::seal_id())
}

/// Returns the time that a checkpoint needs the seal to have at least.
fn sealed_at(checkpoint: &Checkpoint) -> Option<SystemTime> {
    let covers_nothing =
        checkpoint.finished.is_empty() && checkpoint.former.iter().all(|former| former.recognized_until == 0);
    checkpoint.sealed_at.filter(|_| !covers_nothing)
}

fn newest_time(checkpoints: &[Checkpoint]) -> Option<SystemTime> {
    checkpoints.iter().filter_map(sealed_at).max()
}

/// Returns the time of the seal, or `None` if there is no seal.
async fn look(setup: &Setup) -> Result<Option<SystemTime>> {
    for _ in 0..ATTEMPTS {
        match setup.store.peek(CheckpointTable::seal_id()).await {
            Ok(Claim::New) => return Ok(None),
            Ok(Claim::Duplicate(Processed { at: Some(time), .. })) => return Ok(Some(time)),
            Ok(Claim::Duplicate(_)) => {
                let text = "checkpoints need the time of a record, which this store does not return for a duplicate";
                return Err(Error::new(ErrorKind::Unsupported, text));
            }
            Err(error) if error.kind() != ErrorKind::Conflict => return Err(error),
            // Another consumer is writing it.
            Ok(_) | Err(_) => sleep(10 * TICK).await,
        }
    }
    Err(keeps_changing())
}

/// Returns whether there is a record that a purge would have deleted before a seal with this time. Then the seal is missing
/// because the backup is from before the first checkpoint.
async fn has_older_record(setup: &Setup, sealed_at: SystemTime) -> Result<bool> {
    let age = setup.table().await?.now().duration_since(sealed_at).unwrap_or_default();
    // Where records expire, older ones can be from a time with a longer expiry.
    if setup.own().expiry.is_some_and(|expiry| age >= expiry) {
        return Ok(false);
    }
    let is_spared = setup.own().retention.is_some_and(|retention| age < retention);
    let margin = if is_spared { ROUNDING } else { PURGE_DISORDER };
    let is_there = async || Ok::<_, Error>(setup.store.age_of_oldest().await? > Some(age + margin));
    if !is_there().await? {
        return Ok(false);
    }
    // Otherwise, a purge may still be under way.
    if !is_spared {
        sleep(PATIENCE).await;
        return is_there().await;
    }
    Ok(true)
}

/// Writes the seal again after it has disappeared with all older records.
async fn replace(setup: &Setup, newest: SystemTime) -> Result<()> {
    let key = key(setup);
    tracing::warn!(
        group = %key.group(), newest = %humantime::format_rfc3339_seconds(newest),
        "the group's records are gone, up to its newest. After a purge or an expiry, all is well. If they were restored \
         from a backup without the checkpoints, effects are missing and a replay would skip them: run `inbox checkpoints \
         reset` for this group, and rewind it to the time of the backup"
    );
    setup.store.record(key.id()).await?;
    // The clock may have gone back, which must not look like a restore.
    if let Some(time) = look(setup).await?.filter(|time| *time < newest) {
        setup.store.redate_record(&key, time, newest).await?;
    }
    Ok(())
}

/// Before the checkpoints are emptied, because a crash in between must not hide the restore.
fn report_restore(setup: &Setup, newest: SystemTime) -> Result<(), Failure> {
    let (group, newest) = (setup.store.group(), humantime::format_rfc3339_seconds(newest));
    if setup.mode == Checkpointing::StopAtLoss {
        let text = format!(
            "the database was restored without the checkpoints of the group {group}, and has lost commits up to {newest}; \
             run `inbox checkpoints reset`, and rewind the group to the time of the backup to process these messages again"
        );
        return Err(Failure::Loss(Error::new(ErrorKind::Store, text)));
    }
    setup.counts.unchecked(group, 1);
    tracing::error!(
        %group, %newest,
        "the records are older than the checkpoints, so the database was restored without its checkpoints; they begin \
         again. Rewind the group to the time of the backup, and the missing messages are processed"
    );
    Ok(())
}

fn keeps_changing() -> Error {
    Error::new(ErrorKind::Conflict, "the checkpoints or their seal keep changing")
}
