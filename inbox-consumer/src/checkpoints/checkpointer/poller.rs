//! [`ShardPoller`]: reads the checkpoint table and the broker's progress, and shares each result among all partitions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use inbox_core::for_consumers::{DatabaseName, GroupNotes};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::checkpoints::evidence::{Seal, notes, required_seal_time};
use crate::checkpoints::ledger::MIN_BROKER_DOWNTIME;
use crate::checkpoints::poll::ShardPoll;
use crate::checkpoints::servers::{Failure, LogReader, ShardContext};
use crate::checkpoints::shards::Shards;
use crate::engine::acks::outcomes::{DeliveryOutcome, DeliveryOutcomes};

/// How many times we try to write the group's metadata row (its notes) or the database name when other consumers are
/// writing them too.
///
/// The first write of the notes needs these retries. It adds a marker record by which we detect purges (a canary), and
/// that marker must exist before the first checkpoint.
const MAX_NOTES_ATTEMPTS: usize = 5;

/// After updating the group's metadata row (its notes), we wait this many times as long as the update took, within
/// limits. This makes the updates less frequent on a slow database.
const NOTES_DELAY_FACTOR: u32 = 4;

/// A poll's sequence number. To get a poll that starts after some event, call `next_seq` after the event and pass the
/// result as `min_seq`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PollSeq(u64);

impl PollSeq {
    pub(super) const ANY: Self = Self(0);
}

/// Whether a poll also checks that the records were not restored from a backup while newer checkpoints stayed in place.
/// Such checkpoints would skip messages whose effects are gone, so the check is required before any skip.
///
/// The check compares the checkpoints with the timestamp of the seal, a marker record that a restore rolls back.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SealCheck {
    Skip,
    Verify,
}

pub(super) type PollResult<'s> = Result<Arc<ShardPoll<'s>>, Failure>;

pub(super) struct ShardPoller<'s> {
    shard: &'s ShardContext,
    shards: &'s Shards,
    seal: &'s Seal,
    outcomes: Arc<DeliveryOutcomes>,
    polls_started: AtomicU64,
    has_succeeded: AtomicBool,
    state: tokio::sync::Mutex<PollerState>,
    last: Mutex<LastPoll<'s>>,
}

struct PollerState {
    notes_due: Instant,
    /// Since when this process has been consuming without interruption: every poll found an assigned partition, and the
    /// group was not paused. Purges wait only a limited time for a checkpoint that is not advancing, and only time
    /// spent consuming counts toward that limit.
    active_since: Option<Instant>,
    broker_timeouts: u64,
    /// The database name that we last told the broker client to tag its acks with (`Log::work_for`).
    database_name: Option<DatabaseName>,
    /// The acks and nacks collected before the poll in progress started. They are kept here so that cancelling the poll
    /// does not lose them.
    outcomes: Vec<DeliveryOutcome>,
}

#[derive(Default)]
struct LastPoll<'s> {
    poll: Option<(PollSeq, SealCheck, PollResult<'s>)>,
    /// This process's acks and nacks by partition, until the partition's task collects them. All of them happened
    /// before `poll` started.
    outcomes: BTreeMap<Arc<str>, DeliveryOutcomes>,
}

impl<'s> ShardPoller<'s> {
    pub(super) fn new(
        shard: &'s ShardContext,
        shards: &'s Shards,
        seal: &'s Seal,
        outcomes: Arc<DeliveryOutcomes>,
    ) -> Self {
        let state = PollerState {
            notes_due: Instant::now(),
            active_since: None,
            broker_timeouts: 0,
            database_name: None,
            outcomes: Vec::new(),
        };
        Self {
            shard,
            shards,
            seal,
            outcomes,
            polls_started: AtomicU64::new(0),
            has_succeeded: AtomicBool::new(false),
            state: tokio::sync::Mutex::new(state),
            last: Mutex::default(),
        }
    }

    pub(super) fn next_seq(&self) -> PollSeq {
        PollSeq(self.polls_started.load(Ordering::SeqCst))
    }

    /// Returns whether any poll has completed its first step, the update of the group's metadata row. That shows that
    /// the store supports checkpoints.
    pub(super) fn has_succeeded(&self) -> bool {
        self.has_succeeded.load(Ordering::Relaxed)
    }

    /// Returns the last poll's result if that poll is at least as recent as `min_seq`. If `seal_check` asks for the
    /// check for restored records, a successful poll must also have included it.
    pub(super) fn cached(&self, min_seq: PollSeq, seal_check: SealCheck) -> Option<PollResult<'s>> {
        let last = self.last.lock();
        let (seq, last_seal_check, result) = last.poll.as_ref()?;
        (min_seq <= *seq && (seal_check <= *last_seal_check || result.is_err())).then(|| result.clone())
    }

    /// Takes a partition's buffered acks and nacks. Call this immediately after getting a poll, so that all of them
    /// predate that poll.
    pub(super) fn outcomes(&self, partition: &str) -> Vec<DeliveryOutcome> {
        self.last.lock().outcomes.remove(partition).unwrap_or_default().take()
    }

    /// Returns the last poll if it satisfies `min_seq` and `seal_check`, and otherwise runs a new one. Cancel safe.
    pub(super) async fn get_or_poll(&self, min_seq: PollSeq, seal_check: SealCheck) -> PollResult<'s> {
        let state = &mut *self.state.lock().await;
        if let Some(result) = self.cached(min_seq, seal_check) {
            return result;
        }
        let seq = PollSeq(self.polls_started.fetch_add(1, Ordering::SeqCst));
        state.outcomes.extend(self.outcomes.take());
        let result = self.run_poll(state, seal_check).await.map(Arc::new);
        let is_active = result.as_ref().is_ok_and(|poll| poll.partitions().next().is_some());
        let since = state.active_since.unwrap_or_else(Instant::now);
        state.active_since = (is_active && !self.shard.pause.is_on()).then_some(since);

        let last = &mut *self.last.lock();
        last.poll = Some((seq, seal_check, result.clone()));
        for run in state.outcomes.chunk_by(|a, b| a.partition == b.partition) {
            last.outcomes.entry(Arc::clone(&run[0].partition)).or_default().add(run);
        }
        state.outcomes.clear();
        result
    }

    /// Records that this process is not consuming, as on a standby. Idle time must not count toward the limit after
    /// which purges stop waiting for a checkpoint that is not advancing.
    pub(super) async fn mark_idle(&self) {
        self.state.lock().await.active_since = None;
    }

    async fn run_poll(&self, state: &mut PollerState, seal_check: SealCheck) -> Result<ShardPoll<'s>, Failure> {
        let shard = self.shard;
        if Instant::now() >= state.notes_due {
            self.update_notes(state).await?;
        }
        self.has_succeeded.store(true, Ordering::Relaxed);
        let read = async || match seal_check {
            SealCheck::Skip => Ok(shard.table().await?),
            SealCheck::Verify => self.seal.verified_table(shard).await,
        };
        let mut table = read().await?;
        let mut progress = Vec::new();
        if let Some(log) = &shard.log {
            // A restore has removed the canaries, the marker records that show how far purges have got. Recreate them
            // now. Without them, after another restore, we could not tell lost records from purged ones.
            if table.notes()?.canaries.is_empty() {
                self.update_notes(state).await?;
                table = read().await?;
            }
            if state.database_name.is_none() || state.database_name != table.database_name()? {
                self.sync_database_name(log, state).await?;
                table = read().await?;
            }
            let (requested_at, response) = (Instant::now(), log.progress().await);
            state.broker_timeouts += u64::from(response.is_err() || requested_at.elapsed() >= MIN_BROKER_DOWNTIME);
            progress = response?;
        }
        Ok(ShardPoll::new(
            shard,
            self.seal,
            table,
            progress,
            state.broker_timeouts,
            self.shards.peer_check(shard),
        )?)
    }

    async fn update_notes(&self, state: &mut PollerState) -> Result<(), Failure> {
        let (shard, started_at) = (self.shard, Instant::now());
        // Purges wait only a limited time for a checkpoint that is not advancing, and a broker outage must not use up
        // that time. A successful poll does not prove that the broker is up, because a Kafka client reports its
        // partitions from memory. Ask the broker directly.
        if let (Some(log), Some(_)) = (&shard.log, state.active_since) {
            if !log.answers_for_all(shard.table().await?.stalled_partitions()).await {
                state.active_since = None;
            }
        }
        let active_for = state.active_since.map_or(Duration::ZERO, |since| since.elapsed());
        for _ in 0..MAX_NOTES_ATTEMPTS {
            let mut table = shard.table().await?;
            let is_first = !self.has_succeeded() || table.notes()?.canaries.is_empty();
            let is_written = notes::update(shard, &mut table, active_for).await?;
            // If another consumer wrote the group's metadata row first, our update can usually wait until next time.
            // But retry on our first update, or if the marker records that detect purges (canaries) are missing. Also
            // retry if the broker has no log, because recording which topics or queue we read is then this task's only
            // job.
            if is_written || (!is_first && shard.log.is_some()) {
                break;
            }
        }
        if shard.log.is_some() {
            // Refresh the timestamp of the seal, the marker record by which we detect restores. Otherwise a purge would
            // delete it as an old record while the group is idle.
            let table = shard.table().await?;
            let required = required_seal_time(&table.checkpoints()?);
            self.seal
                .advance(self.seal.ticket(), shard, table.now(), required)
                .await?;
        }
        // This function blocks checkpoint updates, so run it less often if the database is slow. Limit the backoff,
        // because it also adds the marker records that show how far purges have got. With too few markers, we could not
        // tell lost records from purged ones, and could only report lost messages instead of rerunning them.
        let interval = notes::update_interval(shard.retention);
        let delay = (NOTES_DELAY_FACTOR * started_at.elapsed()).clamp(interval, 2 * interval);
        state.notes_due = Instant::now() + delay.min(GroupNotes::INTERVAL);
        Ok(())
    }

    /// Gives the broker client this database's name to tag its acks with, so that we can tell them from acks by another
    /// database's consumers. Stores a name first if the database has none. If a failover has lost the stored name, we
    /// write back the one that we know.
    async fn sync_database_name(&self, log: &LogReader, state: &mut PollerState) -> Result<(), Failure> {
        for _ in 0..MAX_NOTES_ATTEMPTS {
            let table = self.shard.table().await?;
            let stored = table.database_name()?;
            let known = stored.clone().or(state.database_name.clone());
            let name = match self
                .shards
                .resolve_database_name(known.unwrap_or_else(|| DatabaseName::random(table.now())))
                .await
            {
                Err(Failure::Shard(_)) if stored.is_none() => return Ok(()),
                Err(Failure::Shard(_)) => stored.clone(),
                name => name?,
            };
            let (Some(name), mut table) = (name, self.shard.table().await?) else {
                continue;
            };
            let now_stored = table.database_name()?;
            let is_unchanged = now_stored == stored || now_stored.as_ref() == Some(&name);
            if is_unchanged && table.write_database_name(&name).await? {
                log.inner.work_for(Some(&name.word));
                state.database_name = Some(name);
                break;
            }
        }
        Ok(())
    }
}
