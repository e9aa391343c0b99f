//! [`ShardPoller`]: looks at the database and the broker, once for all partitions that need it.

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

/// How often the notes are tried beside other consumers. The first canary must be older than the first checkpoint.
const MAX_NOTES_ATTEMPTS: usize = 5;

/// The pause between two updates of the notes is this many times as long as one, within limits.
const NOTES_DELAY_FACTOR: u32 = 4;

/// Only the rounds that begin after some moment.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PollSeq(u64);

impl PollSeq {
    pub(super) const ANY: Self = Self(0);
}

/// Whether a round also shows that the records are not older than the checkpoints.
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
    /// Since when each round has found a partition to read, and no pause.
    active_since: Option<Instant>,
    broker_timeouts: u64,
    /// The name that the broker was told.
    database_name: Option<DatabaseName>,
    /// They are older than the round that is under way.
    outcomes: Vec<DeliveryOutcome>,
}

#[derive(Default)]
struct LastPoll<'s> {
    poll: Option<(PollSeq, SealCheck, PollResult<'s>)>,
    /// All are older than that round.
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

    /// Returns whether the store has accepted the notes.
    pub(super) fn has_succeeded(&self) -> bool {
        self.has_succeeded.load(Ordering::Relaxed)
    }

    /// Returns the last round if it will do.
    pub(super) fn cached(&self, min_seq: PollSeq, seal_check: SealCheck) -> Option<PollResult<'s>> {
        let last = self.last.lock();
        let (seq, last_seal_check, result) = last.poll.as_ref()?;
        (min_seq <= *seq && (seal_check <= *last_seal_check || result.is_err())).then(|| result.clone())
    }

    /// Takes the sightings of a partition. Call this as soon as a round has returned, so that all are older than that.
    pub(super) fn outcomes(&self, partition: &str) -> Vec<DeliveryOutcome> {
        self.last.lock().outcomes.remove(partition).unwrap_or_default().take()
    }

    /// Returns the last round if it will do, and otherwise a new one. Cancel safe.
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

    /// Notes that this process has not looked for a while, as a standby does not.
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
            // A restore has taken the canaries, without which the next one could not be repaired.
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
        // Purges must go on waiting in an outage. A client can report its partitions from memory, so a round shows none.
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
            // Later, it is enough that the other consumer has written them.
            if is_written || (!is_first && shard.log.is_some()) {
                break;
            }
        }
        if shard.log.is_some() {
            // This keeps the seal of an idle group from being purged.
            let table = shard.table().await?;
            let required = required_seal_time(&table.checkpoints()?);
            self.seal
                .advance(self.seal.ticket(), shard, table.now(), required)
                .await?;
        }
        // Checkpoints wait for this, so it must not take all the time of a slow database.
        // But with too few canaries, a gap could only be reported.
        let interval = notes::update_interval(shard.retention);
        let delay = (NOTES_DELAY_FACTOR * started_at.elapsed()).clamp(interval, 2 * interval);
        state.notes_due = Instant::now() + delay.min(GroupNotes::INTERVAL);
        Ok(())
    }

    /// Tells the broker the database's name, once that is stored. A failover may have lost it.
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
