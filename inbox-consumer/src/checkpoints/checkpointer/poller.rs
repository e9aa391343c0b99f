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

/// The maximum number of attempts to write the group's notes or the database name when racing with other consumers. The
/// first update of the notes needs retries, because a canary (a marker record that reveals purges) must exist before
/// the first checkpoint.
const MAX_NOTES_ATTEMPTS: usize = 5;

/// The delay between two updates of the group's notes is this multiple of the last update's duration, within limits.
const NOTES_DELAY_FACTOR: u32 = 4;

/// A poll's sequence number. To get a poll that starts after some event, call `next_seq` after the event and pass the
/// result as `min_seq`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PollSeq(u64);

impl PollSeq {
    pub(super) const ANY: Self = Self(0);
}

/// Whether a poll also compares the seal record with the checkpoints, to detect that the records were restored without
/// them. This is required before skipping a delivery.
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
    /// Since when every poll has found an assigned partition, with the group not paused. Only such time counts toward
    /// the limit on how long purges wait for a stalled checkpoint.
    active_since: Option<Instant>,
    broker_timeouts: u64,
    /// The database name that we last passed to the broker with `Log::work_for`.
    database_name: Option<DatabaseName>,
    /// The acks and nacks collected before the poll in progress started. They are kept here so that cancelling the poll
    /// does not lose them.
    outcomes: Vec<DeliveryOutcome>,
}

#[derive(Default)]
struct LastPoll<'s> {
    poll: Option<(PollSeq, SealCheck, PollResult<'s>)>,
    /// The acks and nacks that each partition has yet to take. All of them happened before `poll` started.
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

    /// Returns whether a poll has ever got past updating the group's notes, which shows that the store supports
    /// checkpoints.
    pub(super) fn has_succeeded(&self) -> bool {
        self.has_succeeded.load(Ordering::Relaxed)
    }

    /// Returns the last poll's result if it is at least as recent as `min_seq`, and either failed or included the
    /// requested seal check.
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

    /// Records that this process is not polling, as on a standby, so that this time does not count as time spent
    /// consuming.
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
            // A restore removed the canary records. Recreate them now: after another restore, we need them to tell lost
            // records from purged ones.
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
        // A broker outage must not count toward the time after which purges stop waiting for a stalled checkpoint. A
        // Kafka client reports its partitions from memory, so a successful poll does not prove that the broker is up.
        // Ask the broker directly.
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
            // Losing the race to another consumer is fine, except on our first update, when no canary exists, or when
            // there is no log and recording our source is the only purpose.
            if is_written || (!is_first && shard.log.is_some()) {
                break;
            }
        }
        if shard.log.is_some() {
            // Refresh the seal record's timestamp, so that it is not purged while the group is idle.
            let table = shard.table().await?;
            let required = required_seal_time(&table.checkpoints()?);
            self.seal
                .advance(self.seal.ticket(), shard, table.now(), required)
                .await?;
        }
        // Checkpoint updates wait while we update the notes, so back off if the database is slow. Limit the backoff,
        // because with too few canaries we could not rule out a purge, and would have to report lost messages instead
        // of rerunning them.
        let interval = notes::update_interval(shard.retention);
        let delay = (NOTES_DELAY_FACTOR * started_at.elapsed()).clamp(interval, 2 * interval);
        state.notes_due = Instant::now() + delay.min(GroupNotes::INTERVAL);
        Ok(())
    }

    /// Stores the database's name if it has none, and then passes the name to the broker client, which tags its acks
    /// with it. If a failover has lost the stored name, we write back the one that we know.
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
