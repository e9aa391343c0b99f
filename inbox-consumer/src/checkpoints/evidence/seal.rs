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
use crate::checkpoints::servers::{Failure, Site};
use crate::engine::options::Checkpointing;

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

/// What a keeper knows of the seal. Its partitions share one change of it.
#[derive(Default)]
pub(crate) struct Seal {
    state: Mutex<State>,
    changes_begun: AtomicU64,
}

#[derive(Default, Clone, Copy)]
enum State {
    #[default]
    Unknown,
    /// It had this time.
    Seen(SystemTime),
    /// It was given this time after the commits with this ticket.
    Given(SystemTime, Ticket),
}

/// Stands for all commits that the keeper knew of at one moment.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ticket(u64);

impl Seal {
    pub(crate) fn ticket(&self) -> Ticket {
        Ticket(self.changes_begun.load(Ordering::SeqCst))
    }

    /// Returns a time that the seal was given after some commits. It is not before `now`, and after the time that the
    /// checkpoints have `named`. Cancel safe.
    pub(crate) async fn after(
        &self,
        commits: Ticket,
        site: &Site,
        now: SystemTime,
        mut named: Option<SystemTime>,
    ) -> Result<SystemTime, Failure> {
        let (key, state) = (key(site), &mut *self.state.lock().await);
        for _ in 0..ATTEMPTS {
            match *state {
                State::Given(time, ticket) if commits <= ticket => return Ok(time),
                State::Given(seen, _) | State::Seen(seen) => {
                    // A seal that is older than a checkpoint keeps its time until that is explained.
                    let expected = named.map_or(seen, |named| named.max(seen));
                    let new = from_ticks(to_ticks(now.max(expected + TICK), TICK), TICK).unwrap_or(expected);
                    let ticket = Ticket(self.changes_begun.fetch_add(1, Ordering::SeqCst));
                    if let Some(time) = site.store.redate_record(&key, expected, new).await? {
                        *state = State::Given(time, ticket);
                        return Ok(time);
                    }
                }
                State::Unknown => {}
            }
            named = newest_time(&state.verified_table(site).await?.checkpoints()?);
            if matches!(state, State::Unknown) {
                site.store.record(key.id()).await?;
            }
        }
        Err(keeps_changing().into())
    }

    /// Reads the checkpoints, and first empties those that are newer than the records. Cancel safe.
    pub(crate) async fn verified_table<'s>(&self, site: &'s Site) -> Result<CheckpointTable<'s>, Failure> {
        self.state.lock().await.verified_table(site).await
    }
}

impl State {
    async fn verified_table<'s>(&mut self, site: &'s Site) -> Result<CheckpointTable<'s>, Failure> {
        let mut has_reported = false;
        for _ in 0..ATTEMPTS {
            // In this order, because a consumer that finds a restore empties the checkpoints before it changes the seal.
            let time = look(site).await?;
            let mut table = site.table().await?;
            let mut newer = table.checkpoints()?;
            newer.retain(|checkpoint| sealed_at(checkpoint) > time);
            let Some(newest) = newest_time(&newer) else {
                *self = time.map_or(Self::Unknown, Self::Seen);
                return Ok(table);
            };
            let is_restored = time.is_some() || has_older_record(site, newest).await?;
            // Another consumer may have written both the seal and a checkpoint in between.
            if look(site).await? != time {
                continue;
            }
            if !is_restored {
                replace(site, newest).await?;
                continue;
            }
            if !std::mem::replace(&mut has_reported, true) {
                report_restore(site, newest)?;
            }
            for mut ledger in newer.into_iter().map(Ledger::new) {
                ledger.disowned(table.now());
                table.write(ledger.row()).await?;
            }
        }
        Err(keeps_changing().into())
    }
}

fn key(site: &Site) -> Key {
    Key::new(site.store.group().clone(), CheckpointTable::seal_id())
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
pub(crate) fn newest_time(checkpoints: &[Checkpoint]) -> Option<SystemTime> {
    checkpoints.iter().filter_map(sealed_at).max()
}

/// Returns the time of the seal, or `None` if there is no seal.
async fn look(site: &Site) -> Result<Option<SystemTime>> {
    for _ in 0..ATTEMPTS {
        match site.store.peek(CheckpointTable::seal_id()).await {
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
async fn has_older_record(site: &Site, sealed_at: SystemTime) -> Result<bool> {
    let age = site.table().await?.now().duration_since(sealed_at).unwrap_or_default();
    // Where records expire, older ones can be from a time with a longer expiry.
    if site.expiry.is_some_and(|expiry| age >= expiry) {
        return Ok(false);
    }
    let is_spared = site.retention.is_some_and(|retention| age < retention);
    let margin = if is_spared { ROUNDING } else { PURGE_DISORDER };
    let is_there = async || Ok::<_, Error>(site.store.age_of_oldest().await? > Some(age + margin));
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
async fn replace(site: &Site, newest: SystemTime) -> Result<()> {
    let key = key(site);
    tracing::warn!(
        group = %key.group(), newest = %humantime::format_rfc3339_seconds(newest),
        "the group's records are gone, up to its newest. After a purge or an expiry, all is well. If they were restored \
         from a backup without the checkpoints, effects are missing and a replay would skip them: run `inbox checkpoints \
         reset` for this group, and rewind it to the oldest message that was unprocessed at the time of the backup"
    );
    site.store.record(key.id()).await?;
    // The clock may have gone back, which must not look like a restore.
    if let Some(time) = look(site).await?.filter(|time| *time < newest) {
        site.store.redate_record(&key, time, newest).await?;
    }
    Ok(())
}

/// Before the checkpoints are emptied, because a crash in between must not hide the restore.
fn report_restore(site: &Site, newest: SystemTime) -> Result<(), Failure> {
    let (group, newest) = (site.store.group(), humantime::format_rfc3339_seconds(newest));
    if site.mode == Checkpointing::StopAtLoss {
        let text = format!(
            "the database was restored without the checkpoints of the group {group}, and has lost commits up to {newest}; \
             run `inbox checkpoints reset`, and rewind the group to the oldest message that was unprocessed at the time of \
             the backup, to process these messages again. Connections to two primaries look the same; then stop one first, and \
             rewind to before their split"
        );
        return Err(Failure::Loss(Error::new(ErrorKind::Store, text)));
    }
    site.counts.unchecked(group, 1);
    tracing::error!(
        %group, %newest,
        "the records are older than the checkpoints, so the database was restored without its checkpoints, or \
         connections reach two primaries; the checkpoints begin again. Leave only one primary, run `inbox checkpoints reset`, \
         and rewind the group to the oldest message that was unprocessed at the time of the backup or the split"
    );
    Ok(())
}

fn keeps_changing() -> Error {
    Error::new(ErrorKind::Conflict, "the checkpoints or their seal keep changing")
}
