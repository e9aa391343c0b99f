//! [`Seal`]: notices a restore of the records that has left newer checkpoints in place. These would skip messages without
//! effects.
//!
//! The *seal* is a record without a message. It gets a later time after the commits that a checkpoint is about to cover, and
//! the checkpoint names that time. So a backup of the records has either all these commits, or a seal with an earlier time.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::CheckpointTable;
use inbox_core::{Checkpoint, Checkpoints, Claim, Error, ErrorKind, Key, Processed, Result, from_ticks, to_ticks};
use tokio::sync::Mutex;
use tokio::time::sleep;

use crate::checkpoints::ledger::Ledger;
use crate::checkpoints::servers::{Failure, ShardContext};
use crate::engine::options::Checkpointing;

/// The precision of a seal's time.
const PRECISION: Duration = Duration::from_millis(1);

/// A purge deletes records that are closer together than this in any order.
const PURGE_ORDER_TOLERANCE: Duration = Duration::from_secs(120);

/// Ages of records are not more exact than this.
const AGE_PRECISION: Duration = Duration::from_secs(1);

/// How long to wait for the end of a purge that is under way.
const PURGE_WAIT: Duration = Duration::from_secs(1);

/// How often a step is tried beside consumers that change the seal too.
const MAX_ATTEMPTS: usize = 20;

/// What a keeper knows of the seal. Its partitions share one change of it.
#[derive(Default)]
pub(crate) struct Seal {
    state: Mutex<SealState>,
    updates_started: AtomicU64,
}

#[derive(Default, Clone, Copy)]
enum SealState {
    #[default]
    Unknown,
    /// It had this time.
    Seen(SystemTime),
    /// It was given this time after the commits with this ticket.
    Written(SystemTime, CommitTicket),
}

/// Stands for all commits that the keeper knew of at one moment.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CommitTicket(u64);

impl Seal {
    pub(crate) fn ticket(&self) -> CommitTicket {
        CommitTicket(self.updates_started.load(Ordering::SeqCst))
    }

    /// Returns a time that the seal was given after some commits. It is not before `now`, and after the time that the
    /// checkpoints have `required`. Cancel safe.
    pub(crate) async fn advance(
        &self,
        commit_ticket: CommitTicket,
        shard: &ShardContext,
        now: SystemTime,
        mut required: Option<SystemTime>,
    ) -> Result<SystemTime, Failure> {
        let (key, state) = (seal_key(shard), &mut *self.state.lock().await);
        for _ in 0..MAX_ATTEMPTS {
            match *state {
                SealState::Written(time, ticket) if commit_ticket <= ticket => return Ok(time),
                SealState::Written(seen, _) | SealState::Seen(seen) => {
                    // A seal that is older than a checkpoint keeps its time until that is explained.
                    let expected = required.map_or(seen, |required| required.max(seen));
                    let new =
                        from_ticks(to_ticks(now.max(expected + PRECISION), PRECISION), PRECISION).unwrap_or(expected);
                    let ticket = CommitTicket(self.updates_started.fetch_add(1, Ordering::SeqCst));
                    if let Some(time) = shard.store.redate_record(&key, expected, new).await? {
                        *state = SealState::Written(time, ticket);
                        return Ok(time);
                    }
                }
                SealState::Unknown => {}
            }
            required = required_seal_time(&state.verified_table(shard).await?.checkpoints()?);
            if matches!(state, SealState::Unknown) {
                shard.store.insert_marker(key.id()).await?;
            }
        }
        Err(contention_error().into())
    }

    /// Reads the checkpoints, and first empties those that are newer than the records. Cancel safe.
    pub(crate) async fn verified_table<'s>(&self, shard: &'s ShardContext) -> Result<CheckpointTable<'s>, Failure> {
        self.state.lock().await.verified_table(shard).await
    }
}

impl SealState {
    async fn verified_table<'s>(&mut self, shard: &'s ShardContext) -> Result<CheckpointTable<'s>, Failure> {
        let mut has_reported = false;
        for _ in 0..MAX_ATTEMPTS {
            // In this order, because a consumer that finds a restore empties the checkpoints before it changes the seal.
            let time = read_seal_time(shard).await?;
            let mut table = shard.table().await?;
            let mut newer = table.checkpoints()?;
            newer.retain(|checkpoint| sealed_at(checkpoint) > time);
            let Some(newest) = required_seal_time(&newer) else {
                *self = time.map_or(Self::Unknown, Self::Seen);
                return Ok(table);
            };
            let is_restored = time.is_some() || has_older_record(shard, newest).await?;
            // Another consumer may have written both the seal and a checkpoint in between.
            if read_seal_time(shard).await? != time {
                continue;
            }
            if !is_restored {
                recreate_seal(shard, newest).await?;
                continue;
            }
            if !std::mem::replace(&mut has_reported, true) {
                report_restore(shard, newest)?;
            }
            for mut ledger in newer.into_iter().map(Ledger::new) {
                ledger.discard_coverage(table.now());
                table.write(ledger.row()).await?;
            }
        }
        Err(contention_error().into())
    }
}

fn seal_key(shard: &ShardContext) -> Key {
    Key::new(shard.store.group().clone(), CheckpointTable::seal_id())
}

/// Returns the time that a checkpoint needs the seal to have at least.
fn sealed_at(checkpoint: &Checkpoint) -> Option<SystemTime> {
    let evidence = &checkpoint.evidence;
    let covers_nothing = checkpoint.finished.is_empty()
        && evidence.acked.is_empty()
        && evidence.numbers.is_empty()
        && checkpoint.former.iter().all(|former| former.recognized_until == 0);
    checkpoint.sealed_at.filter(|_| !covers_nothing)
}

/// Returns the time that the seal must have at least.
pub(crate) fn required_seal_time(checkpoints: &[Checkpoint]) -> Option<SystemTime> {
    checkpoints.iter().filter_map(sealed_at).max()
}

/// Returns the time of the seal, or `None` if there is no seal.
async fn read_seal_time(shard: &ShardContext) -> Result<Option<SystemTime>> {
    for _ in 0..MAX_ATTEMPTS {
        match shard.store.peek(CheckpointTable::seal_id()).await {
            Ok(Claim::New) => return Ok(None),
            Ok(Claim::Duplicate(Processed { at: Some(time), .. })) => return Ok(Some(time)),
            Ok(Claim::Duplicate(_)) => {
                let text = "checkpoints need the time of a record, which this store does not return for a duplicate";
                return Err(Error::new(ErrorKind::Unsupported, text));
            }
            Err(error) if error.kind() != ErrorKind::Conflict => return Err(error),
            // Another consumer is writing it.
            Ok(_) | Err(_) => sleep(10 * PRECISION).await,
        }
    }
    Err(contention_error())
}

/// Returns whether there is a record that a purge would have deleted before a seal with this time. Then the seal is missing
/// because the backup is from before the first checkpoint.
async fn has_older_record(shard: &ShardContext, sealed_at: SystemTime) -> Result<bool> {
    let age = shard.table().await?.now().duration_since(sealed_at).unwrap_or_default();
    // Where records expire, older ones can be from a time with a longer expiry.
    if shard.expiry.is_some_and(|expiry| age >= expiry) {
        return Ok(false);
    }
    let is_within_retention = shard.retention.is_some_and(|retention| age < retention);
    let margin = if is_within_retention {
        AGE_PRECISION
    } else {
        PURGE_ORDER_TOLERANCE
    };
    let older_record_exists = async || Ok::<_, Error>(shard.store.oldest_record_age().await? > Some(age + margin));
    if !older_record_exists().await? {
        return Ok(false);
    }
    // Otherwise, a purge may still be under way.
    if !is_within_retention {
        sleep(PURGE_WAIT).await;
        return older_record_exists().await;
    }
    Ok(true)
}

/// Writes the seal again after it has disappeared with all older records.
async fn recreate_seal(shard: &ShardContext, newest: SystemTime) -> Result<()> {
    let key = seal_key(shard);
    tracing::warn!(
        group = %key.group(), newest = %humantime::format_rfc3339_seconds(newest),
        "the group's records are gone, up to its newest. After a purge or an expiry, all is well. If they were restored \
         from a backup without the checkpoints, effects are missing and a replay would skip them: run `inbox checkpoints \
         reset` for this group, and rewind it to the oldest message that was unprocessed at the time of the backup"
    );
    shard.store.insert_marker(key.id()).await?;
    // The clock may have gone back, which must not look like a restore.
    if let Some(time) = read_seal_time(shard).await?.filter(|time| *time < newest) {
        shard.store.redate_record(&key, time, newest).await?;
    }
    Ok(())
}

/// Before the checkpoints are emptied, because a crash in between must not hide the restore.
fn report_restore(shard: &ShardContext, newest: SystemTime) -> Result<(), Failure> {
    let (group, newest) = (shard.store.group(), humantime::format_rfc3339_seconds(newest));
    if shard.mode == Checkpointing::StopAtLoss {
        let text = format!(
            "the database was restored without the checkpoints of the group {group}, and has lost commits up to {newest}; \
             run `inbox checkpoints reset`, and rewind the group to the oldest message that was unprocessed at the time of \
             the backup, to process these messages again. Connections to two primaries look the same; then stop one first, and \
             rewind to before their split"
        );
        return Err(Failure::Loss(Error::new(ErrorKind::Store, text)));
    }
    shard.counts.unchecked(group, 1);
    tracing::error!(
        %group, %newest,
        "the records are older than the checkpoints, so the database was restored without its checkpoints, or \
         connections reach two primaries; the checkpoints begin again. Leave only one primary, run `inbox checkpoints reset`, \
         and rewind the group to the oldest message that was unprocessed at the time of the backup or the split"
    );
    Ok(())
}

fn contention_error() -> Error {
    Error::new(ErrorKind::Conflict, "the checkpoints or their seal keep changing")
}
