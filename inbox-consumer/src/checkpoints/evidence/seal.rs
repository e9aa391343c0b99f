//! [`Seal`]: detects that the records were restored from a backup while newer checkpoints stayed in place. Those
//! checkpoints would skip messages whose effects are gone.
//!
//! The *seal* is a record without a message. Before a checkpoint marks more messages as finished, we advance the seal's
//! timestamp and store that timestamp in the checkpoint. Any backup of the records therefore either contains the
//! commits of all those messages, or has a seal older than the checkpoint requires.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::CheckpointTable;
use inbox_core::{Checkpoint, Checkpoints, Claim, Error, ErrorKind, Key, Processed, Result, from_ticks, to_ticks};
use tokio::sync::Mutex;
use tokio::time::sleep;

use crate::checkpoints::ledger::Ledger;
use crate::checkpoints::servers::{Failure, ShardContext};
use crate::engine::options::Checkpointing;

/// The precision of the timestamp on the seal, the marker record by which we detect restores.
const PRECISION: Duration = Duration::from_millis(1);

/// A purge deletes roughly oldest first, but may delete records in any order if their ages differ by less than this.
const PURGE_ORDER_TOLERANCE: Duration = Duration::from_secs(120);

/// The precision with which stores report the age of a record.
const AGE_PRECISION: Duration = Duration::from_secs(1);

/// How long to wait for a purge that may be running to finish, before checking the oldest record again.
const PURGE_WAIT: Duration = Duration::from_secs(1);

/// How many times we try to read or update the seal, the marker record by which we detect restores, while other
/// consumers are updating it too.
const MAX_ATTEMPTS: usize = 20;

/// Reads and updates the seal, a marker record whose timestamp we advance before a checkpoint marks more messages as
/// finished. A seal that is older than a checkpoint expects reveals that the records were restored from a backup.
///
/// Caches the last known timestamp, so that one update of the record serves all partitions.
#[derive(Default)]
pub(crate) struct Seal {
    state: Mutex<SealState>,
    updates_started: AtomicU64,
}

#[derive(Default, Clone, Copy)]
enum SealState {
    #[default]
    Unknown,
    /// The marker record had this timestamp when we last read it.
    Seen(SystemTime),
    /// We set the marker record to this timestamp. The write came after every commit that we knew of when the ticket
    /// was taken.
    Written(SystemTime, CommitTicket),
}

/// Lets several checkpoint writes share one update of the seal, the marker record that reveals restores.
///
/// The seal must be updated after the commits that a checkpoint relies on, so a caller takes a ticket once it knows of
/// those commits. Any update that starts after the ticket was taken is late enough for that caller.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CommitTicket(u64);

impl Seal {
    pub(crate) fn ticket(&self) -> CommitTicket {
        CommitTicket(self.updates_started.load(Ordering::SeqCst))
    }

    /// Ensures that the seal, the marker record that reveals restores, was updated after `commit_ticket` was taken. A
    /// backup that contains this update then also contains all commits from before the ticket. Returns the seal's
    /// timestamp. Cancel safe.
    ///
    /// A new timestamp is at least `now` (to the millisecond), and later than `required`, the newest seal time in the
    /// stored checkpoints.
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
                    // Do not overwrite the only evidence of a restore, which is a marker record older than the
                    // checkpoints require. By expecting at least the required time, we make the compare-and-swap fail
                    // in that case, and handle the restore below.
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

    /// Reads the checkpoint table, after emptying any checkpoint that has survived a restore of the records. Such a
    /// checkpoint would skip messages whose effects are lost. We recognize it by the seal, a marker record whose
    /// timestamp is then older than the checkpoint expects. Cancel safe.
    pub(crate) async fn verified_table<'s>(&self, shard: &'s ShardContext) -> Result<CheckpointTable<'s>, Failure> {
        self.state.lock().await.verified_table(shard).await
    }
}

impl SealState {
    async fn verified_table<'s>(&mut self, shard: &'s ShardContext) -> Result<CheckpointTable<'s>, Failure> {
        let mut has_reported = false;
        for _ in 0..MAX_ATTEMPTS {
            // Read the seal (the marker record that reveals restores) before the checkpoints. A consumer that detects a
            // restore empties the checkpoints and then advances the seal. In the opposite order, we could see the
            // invalid checkpoints together with the new seal, and trust them.
            let time = read_seal_time(shard).await?;
            let mut table = shard.table().await?;
            let mut newer = table.checkpoints()?;
            newer.retain(|checkpoint| sealed_at(checkpoint) > time);
            let Some(newest) = required_seal_time(&newer) else {
                *self = time.map_or(Self::Unknown, Self::Seen);
                return Ok(table);
            };
            let is_restored = time.is_some() || has_older_record(shard, newest).await?;
            // A checkpoint that is newer than the marker record suggests a restore. But another consumer may just have
            // written both between our two reads, so start over if the marker has changed.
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

/// Returns the minimum timestamp that the seal, the marker record that reveals restores, must have for this checkpoint
/// to be valid. Returns `None` if the checkpoint relies on no commits, because a restore cannot invalidate it then.
fn sealed_at(checkpoint: &Checkpoint) -> Option<SystemTime> {
    let evidence = &checkpoint.evidence;
    let covers_nothing = checkpoint.finished.is_empty()
        && evidence.acked.is_empty()
        && evidence.numbers.is_empty()
        && checkpoint.former.iter().all(|former| former.recognized_until == 0);
    checkpoint.sealed_at.filter(|_| !covers_nothing)
}

/// Returns the minimum timestamp that the seal must have for all of `checkpoints` to be valid. The seal is a marker
/// record stored with the message records, so an older one means that the records were restored without the
/// checkpoints.
pub(crate) fn required_seal_time(checkpoints: &[Checkpoint]) -> Option<SystemTime> {
    checkpoints.iter().filter_map(sealed_at).max()
}

/// Reads the timestamp of the seal, the marker record by which we detect restores. Returns `None` if the record does
/// not exist.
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
            // Another consumer is writing this record right now, so retry shortly.
            Ok(_) | Err(_) => sleep(10 * PRECISION).await,
        }
    }
    Err(contention_error())
}

/// Returns whether a restore, rather than a purge, removed the seal (the marker record that we last updated at
/// `sealed_at`). A purge deletes older records first. If one still exists, the records must come from a backup that
/// predates the first checkpoint.
async fn has_older_record(shard: &ShardContext, sealed_at: SystemTime) -> Result<bool> {
    let age = shard.table().await?.now().duration_since(sealed_at).unwrap_or_default();
    // The missing marker record may simply have expired. Surviving older records prove no restore then, because they
    // may have been written with a longer time to live.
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
    // If the missing marker record was old enough to be purged, a running purge may have deleted it just before the
    // older records. Wait and check again before we conclude that there was a restore.
    if !is_within_retention {
        sleep(PURGE_WAIT).await;
        return older_record_exists().await;
    }
    Ok(true)
}

/// Warns and recreates the seal, the marker record by which we detect restores, when it is gone and nothing proves a
/// restore. A purge or an expiry may have deleted it, so we keep the checkpoints.
async fn recreate_seal(shard: &ShardContext, newest: SystemTime) -> Result<()> {
    let key = seal_key(shard);
    tracing::warn!(
        group = %key.group(), newest = %humantime::format_rfc3339_seconds(newest),
        "the group's records are gone, up to its newest. After a purge or an expiry, all is well. If they were restored \
         from a backup without the checkpoints, effects are missing and a replay would skip them: run `inbox checkpoints \
         reset` for this group, and rewind it to the oldest message that was unprocessed at the time of the backup"
    );
    shard.store.insert_marker(key.id()).await?;
    // If the store's clock has gone back, the recreated marker record is older than the checkpoints expect. Move its
    // timestamp forward, or we would mistake that for a restore.
    if let Some(time) = read_seal_time(shard).await?.filter(|time| *time < newest) {
        shard.store.redate_record(&key, time, newest).await?;
    }
    Ok(())
}

/// Logs that the records were restored without the checkpoints, or fails under `StopAtLoss`. Call this before emptying
/// the checkpoints, so that a crash in between cannot hide the restore.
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
