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

/// How many times we try to write the group's [notes](GroupNotes) or the [database name](DatabaseName), when other
/// consumers are writing the same row.
const MAX_NOTES_ATTEMPTS: usize = 5;

/// After updating the group's [notes](GroupNotes), we wait this many times as long as the update took, within limits.
/// This makes the updates less frequent on a slow database.
const NOTES_DELAY_FACTOR: u32 = 4;

/// A poll's sequence number. To get a poll that starts after some event, call `next_seq` after the event and pass the
/// result as `min_seq`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PollSeq(u64);

impl PollSeq {
    pub(super) const ANY: Self = Self(0);
}

/// Whether a poll also checks the [seal](Seal), to detect a restore of the records and effects but not the checkpoints.
/// The checkpoints would then make us skip messages whose effects are gone, so we must `Verify` before skipping any
/// delivery.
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

#[derive(Default)]
struct PollerState {
    notes_due: Option<Instant>,
    /// When this process's current period of uninterrupted consuming began. `None` if it has no partition, the group is
    /// paused, or the broker or database is not responding.
    ///
    /// A checkpoint that is stuck blocks purges of old records until a timeout. Only time spent consuming counts toward
    /// that timeout.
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
        Self {
            shard,
            shards,
            seal,
            outcomes,
            polls_started: AtomicU64::new(0),
            has_succeeded: AtomicBool::new(false),
            state: tokio::sync::Mutex::default(),
            last: Mutex::default(),
        }
    }

    pub(super) fn next_seq(&self) -> PollSeq {
        PollSeq(self.polls_started.load(Ordering::SeqCst))
    }

    /// Returns whether any poll has got past its first database access, the update of the group's [notes](GroupNotes).
    /// If so, we know that the store supports checkpoints.
    pub(super) fn has_succeeded(&self) -> bool {
        self.has_succeeded.load(Ordering::Relaxed)
    }

    /// Returns the last poll's result, or `None` if the caller needs a new poll. That is the case if:
    ///
    /// - The last poll is older than `min_seq`.
    /// - The caller asks for [`SealCheck::Verify`], and the last poll succeeded without running that check.
    pub(super) fn cached(&self, min_seq: PollSeq, seal_check: SealCheck) -> Option<PollResult<'s>> {
        let last = self.last.lock();
        let (seq, last_seal_check, result) = last.poll.as_ref()?;
        (min_seq <= *seq && (seal_check <= *last_seal_check || result.is_err())).then(|| result.clone())
    }

    /// Takes the acks and nacks that this process made in `partition` before the latest poll.
    ///
    /// Call this immediately after getting a poll. Otherwise another poll could complete first, and add acks that are
    /// newer than the caller's poll.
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

    /// Records that this process is not consuming, as on a standby.
    ///
    /// Idle time must not count toward the timeout for stuck checkpoints (see [`PollerState::active_since`]), because a
    /// checkpoint has no chance to advance.
    pub(super) async fn mark_idle(&self) {
        self.state.lock().await.active_since = None;
    }

    async fn run_poll(&self, state: &mut PollerState, seal_check: SealCheck) -> Result<ShardPoll<'s>, Failure> {
        let shard = self.shard;
        if state.notes_due.is_none_or(|due| due <= Instant::now()) {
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
            // If a restore has removed all canaries, write a new one now. Without a canary, we could not tell lost
            // records from purged ones after the next restore.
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
            self.shards.peer_checkpoints(shard),
        )?)
    }

    async fn update_notes(&self, state: &mut PollerState) -> Result<(), Failure> {
        let (shard, started_at) = (self.shard, Instant::now());
        // `active_since` times how long checkpoints have been stuck. Stop that clock during a broker outage, when no
        // checkpoint can advance.
        //
        // We have to ask the broker whether it is up. A successful poll does not prove that, because a Kafka client
        // reports its partitions from memory.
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
            // If another consumer wrote the notes first, our update can usually wait until next time. Retry now in two
            // cases:
            // - `is_first`: the update may have to create the first canary, which must exist before the first
            //   checkpoint does.
            // - The broker has no log, so there are no checkpoints. This task's only job is then to list our topics or
            //   queue in the notes.
            if is_written || (!is_first && shard.log.is_some()) {
                break;
            }
        }
        if shard.log.is_some() {
            // A user's own job would delete an old seal like any other record, so advance it even in an idle group.
            let table = shard.table().await?;
            let required = required_seal_time(&table.checkpoints()?);
            self.seal
                .advance(self.seal.ticket(), shard, table.now(), required)
                .await?;
        }
        // This function blocks checkpoint updates, so run it less often if the database is slow.
        //
        // Limit that backoff, because this function also writes canaries. We rerun a message that a restore has lost
        // only if a canary rules out a purge.
        let interval = notes::update_interval(shard.retention);
        let delay = (NOTES_DELAY_FACTOR * started_at.elapsed()).clamp(interval, 2 * interval);
        state.notes_due = Some(Instant::now() + delay.min(GroupNotes::INTERVAL));
        Ok(())
    }

    /// Tells the broker client to tag its acks with the [database name](DatabaseName).
    ///
    /// Generates the name on first use. If a failover has lost the stored name, writes it back.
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
