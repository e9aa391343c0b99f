//! [`Seal`]: detects that the records were wiped or restored from a backup while newer checkpoints stayed in place.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::CheckpointTable;
use inbox_core::{Checkpoint, Checkpoints, Claim, Error, ErrorKind, Key, Processed, Result, from_ticks, to_ticks};
use tokio::sync::Mutex;
use tokio::time::sleep;

use crate::checkpoints::ledger::Ledger;
use crate::checkpoints::servers::{Failure, ShardContext};
use crate::engine::options::Checkpointing;

/// The precision of the [seal](Seal)'s timestamp.
const PRECISION: Duration = Duration::from_millis(1);

/// How many times we try to read or update the [seal](Seal) while other consumers are updating it too.
const MAX_ATTEMPTS: usize = 20;

/// Detects that the message records were restored from a backup while the checkpoints were not. Those checkpoints would
/// skip messages whose effects are gone.
///
/// The *seal* is a marker record, one that belongs to no message. Before a checkpoint marks more messages as finished,
/// we advance the seal's timestamp and copy it into the checkpoint. Any backup of the records therefore either contains
/// the commits of all those messages, or has a seal older than the checkpoint's copy. Our purges keep the seal, and it
/// never expires, so a missing seal means that someone else has deleted records.
///
/// This struct caches the last known timestamp, so that one update of the seal serves all partitions.
#[derive(Default)]
pub(crate) struct Seal {
    state: Mutex<SealState>,
    updates_started: AtomicU64,
}

#[derive(Default, Clone, Copy)]
enum SealState {
    #[default]
    Unknown,
    /// The seal had this timestamp when we last read it.
    Seen(SystemTime),
    /// We wrote this timestamp to the seal. A caller whose ticket is no higher than this one took its ticket before the
    /// write started, so it can reuse the timestamp instead of writing again.
    Written(SystemTime, CommitTicket),
}

/// Marks a point in time, so that a caller can later ask for an update of the [seal](Seal) that started after that
/// point.
///
/// A backup that has such an update also has every earlier commit, so a caller takes a ticket once its messages have
/// committed. Any update that starts later will do for that caller, so several callers can share one update.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CommitTicket(u64);

impl Seal {
    pub(crate) fn ticket(&self) -> CommitTicket {
        CommitTicket(self.updates_started.load(Ordering::SeqCst))
    }

    /// Advances the seal's timestamp and returns it. If an earlier call has already done so since `commit_ticket` was
    /// taken, returns that call's timestamp instead. Cancel safe.
    ///
    /// - `commit_ticket`: take it after the messages have committed. Any backup that has the returned timestamp then
    ///   has those commits too.
    /// - `now`: a new timestamp is at least this time, to the millisecond.
    /// - `required`: the newest seal timestamp that any checkpoint stores. A new timestamp is later than this.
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
                    // The checkpoints say that the seal's timestamp has already reached `required`. If it is older now,
                    // the records were restored from a backup, and overwriting it would hide that. We therefore never
                    // expect less than `required`. After a restore, the compare-and-swap then fails, and
                    // `verified_table` below handles the restore.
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

    /// Reads the checkpoint table, and first checks whether the message records were wiped or restored.
    ///
    /// If so, a checkpoint may list messages as finished whose effects are lost, and we would wrongly
    /// skip them. This method clears the finished positions of those checkpoints. Cancel safe.
    pub(crate) async fn verified_table<'s>(&self, shard: &'s ShardContext) -> Result<CheckpointTable<'s>, Failure> {
        self.state.lock().await.verified_table(shard).await
    }
}

impl SealState {
    async fn verified_table<'s>(&mut self, shard: &'s ShardContext) -> Result<CheckpointTable<'s>, Failure> {
        let mut has_reported = false;
        for _ in 0..MAX_ATTEMPTS {
            // A restore of the records shows as a checkpoint that is newer than the seal. Read the seal first. If we
            // read the checkpoints first, another consumer could notice the restore, reset the checkpoints and advance
            // the seal between our reads. We would compare the invalid checkpoints with the new seal, and see nothing
            // wrong.
            let time = read_seal_time(shard).await?;
            let mut table = shard.table().await?;
            let mut newer = table.checkpoints()?;
            newer.retain(|checkpoint| sealed_at(checkpoint) > time);
            let Some(newest) = required_seal_time(&newer) else {
                *self = time.map_or(Self::Unknown, Self::Seen);
                return Ok(table);
            };
            // What looks like a restore may be a race. After we read the seal, another consumer may have advanced it
            // and written a checkpoint with the new time. Read the seal again, and start over if it has changed.
            if read_seal_time(shard).await? != time {
                continue;
            }
            if !std::mem::replace(&mut has_reported, true) {
                match time {
                    Some(_) => report_restore(shard, newest)?,
                    None => report_wipe(shard, newest),
                }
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

/// Returns the checkpoint's copy of the [seal](Seal)'s timestamp.
///
/// Returns `None` if the checkpoint does not claim that any message was processed, because a restore cannot make such a
/// checkpoint wrong.
fn sealed_at(checkpoint: &Checkpoint) -> Option<SystemTime> {
    let evidence = &checkpoint.evidence;
    let covers_nothing = checkpoint.finished.is_empty()
        && evidence.acked.is_empty()
        && evidence.numbers.is_empty()
        && checkpoint.former.iter().all(|former| former.recognized_until == 0);
    checkpoint.sealed_at.filter(|_| !covers_nothing)
}

/// Returns the newest seal timestamp that `checkpoints` have stored, ignoring those that claim no processed message.
///
/// If the [seal](Seal) is older than the result, the records were restored from a backup and the checkpoints were not.
pub(crate) fn required_seal_time(checkpoints: &[Checkpoint]) -> Option<SystemTime> {
    checkpoints.iter().filter_map(sealed_at).max()
}

/// Reads the [seal](Seal)'s timestamp. Returns `None` if the seal does not exist.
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

fn report_wipe(shard: &ShardContext, newest: SystemTime) {
    tracing::warn!(
        code = "records_gone",
        group = %shard.store.group(), newest = %humantime::format_rfc3339_seconds(newest),
        help = "If only old records were deleted, do nothing; a replay of their messages causes dead letters. If the \
                database was restored without `inbox_checkpoints`, stop the consumers, run `inbox checkpoints reset \
                --group GROUP`, and reset the group's offsets to the oldest message unprocessed at backup time. See \
                docs/src/restore.md.",
        "the group's deduplication records are gone; if the database was restored from a backup, effects are missing"
    );
}

/// Reports that the records were restored from a backup while the checkpoints were not. Logs an error, or returns one
/// in `StopAtLoss` mode.
///
/// Call this before resetting the checkpoints. The reset removes the evidence, so if we reset first and then crashed,
/// nobody would ever report the restore.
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
        code = "restored_without_checkpoints",
        %group, %newest,
        help = "Stop the consumers. Connections to two primaries also cause this; leave only one. Run `inbox \
                checkpoints reset`, and reset the group's offsets to the oldest message unprocessed at the backup or \
                split. See docs/src/restore.md. `newest` is the checkpoints' latest timestamp.",
        "the deduplication records are older than the checkpoints, as after a partial database restore; recent effects \
         may be missing"
    );
    Ok(())
}

fn contention_error() -> Error {
    Error::new(ErrorKind::Conflict, "the checkpoints or their seal keep changing")
}
