//! Dequeues due messages under a lease. `sql/take.sql` explains how the queries find them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use inbox_core::uuid::Uuid;
use inbox_core::{
    ConsumerGroup, LaneQuota, Lease, PendingMessage, PendingState, Result, Take, Taken, duration_to_micros,
};

use super::PendingTable;
use super::backlog::QueueProbe;
use super::bounds::Bounds;
use super::groups::GroupState;
use super::row::{read, text};
use super::sql::rows::{leased_row, probe_row, sweep_row, take_row, without_keys_row};
use super::sql::{LaneScans, Statement};
use crate::connection::values;
use crate::driver::{Pool, Query, Row};
use crate::transaction::PostgresTx;

/// How many waiting messages a dequeue may scan beyond its limit, to get past messages that can't run yet.
const LOOKAHEAD: i64 = 2_000;

/// A dequeue has to skip messages that wait behind an earlier message with their ordering key. Once it has skipped this
/// many, it flags them `is_behind`, so that later dequeues don't scan them. For fewer messages, skipping them every
/// time is cheaper than setting and clearing the flags.
const MIN_SKIPPED_FOR_HINTS: i64 = 32;

/// A dequeue tolerates skipping this many blocked messages per message that it leases. Beyond that, it pays off to flag
/// the blocked messages `is_behind`, so that later dequeues don't scan them.
const SKIPPED_PER_MESSAGE: usize = 4;

const KEYS_PER_SWEEP: i64 = 1_000;

/// The lane argument of a statement that is to lease only interrupted messages.
static NO_LANE: LaneQuota = LaneQuota {
    lane: String::new(),
    quota: 0,
};

/// The state of one dequeue, which carries over between its rounds (transactions).
struct Search<'t> {
    take: &'t Take,
    /// Ordering keys to skip, because another consumer is working on them.
    busy: Vec<String>,
    /// The maximum number of waiting messages to scan in the next round.
    scan_limit: i64,
    bounds: Option<Arc<Bounds>>,
    /// The indexes in [`Take::lanes`] of the lanes in which the last probe found a due message.
    due_lanes: Vec<usize>,
    /// What the last statement reported.
    has_named_lanes: bool,
}

impl Search<'_> {
    fn set_limits<'q>(&self, query: Query<'q>) -> Query<'q> {
        query
            .set("limit", i64::from(self.take.limit))
            .set("lease", duration_to_micros(self.take.lease))
            .set("max_bytes", i64::try_from(self.take.bytes).unwrap_or(i64::MAX))
            .set("lease_floor", self.bounds.as_ref().map(|bounds| bounds.running))
    }
}

/// The result of one dequeue transaction.
#[derive(Default)]
struct Round {
    /// The leased messages with their positions.
    taken: Vec<(i64, PendingMessage)>,
    /// Whether this transaction may have missed due messages, so that an empty result is worth a retry.
    may_have_missed: bool,
    /// The lane of the first statement that leased a message, and the due time of its first waiting message, in
    /// microseconds since the Unix epoch.
    ///
    /// Later dequeues may not scan earlier times. If the next message of a leased ordering key is due earlier, we
    /// therefore raise its due time.
    lane: String,
    first_due_at: Option<i64>,
    /// Whether synchronous standbys have to confirm the leases.
    has_standbys: bool,
}

impl Round {
    fn leases(&self) -> Vec<Lease> {
        self.taken.iter().map(|(_, pending)| pending.message.lease()).collect()
    }

    fn interrupted(&self) -> Vec<Uuid> {
        let interrupted = self
            .taken
            .iter()
            .filter(|(_, pending)| pending.state == PendingState::Running);
        interrupted.map(|(_, pending)| pending.message.id.as_uuid()).collect()
    }

    /// Sorts the messages by the order of their `lanes`, with interrupted messages first, and then by position.
    fn sort(&mut self, lanes: &[LaneQuota]) {
        let ranks: HashMap<&str, usize> = match lanes {
            [_] => HashMap::new(),
            _ => lanes.iter().map(|asked| asked.lane.as_str()).zip(0..).collect(),
        };
        self.taken.sort_by_cached_key(|(position, pending)| {
            let is_waiting = pending.state == PendingState::Waiting;
            (is_waiting.then(|| ranks.get(&*pending.lane).copied()), *position)
        });
    }

    /// Returns the leased messages that have an ordering key, each with its key and position.
    fn keyed(&self) -> impl Iterator<Item = (&str, i64, &PendingMessage)> {
        let taken = self.taken.iter();
        taken.filter_map(|(position, pending)| Some((pending.ordering_key.as_deref()?, *position, pending)))
    }

    /// Adds a [`leased_row`].
    fn add(&mut self, mut row: Row, group: &ConsumerGroup, previous_state: PendingState) -> Result<()> {
        let position = row.take(leased_row::POSITION)?;
        self.has_standbys = row.take::<i64>(leased_row::HAS_STANDBYS)? != 0;
        let mut pending = read(row, group)?;
        pending.state = previous_state;
        self.taken.push((position, pending));
        Ok(())
    }
}

impl<P: Pool> PendingTable<'_, P> {
    pub(crate) async fn take_due(&self, group: &ConsumerGroup, take: &Take) -> Result<Taken> {
        let group_state = self.state.groups.of(group);
        let trigger = group_state.backlog.lock().start_take();
        let taken = self.take_in_rounds(group, take, &group_state).await?;
        group_state.backlog.lock().end_take(trigger, &taken.messages);
        Ok(taken)
    }

    async fn take_in_rounds(
        &self,
        group: &ConsumerGroup,
        take: &Take,
        GroupState { backlog, tracker }: &GroupState,
    ) -> Result<Taken> {
        let mut search = Search {
            bounds: tracker.bounds(self, group).await?,
            take,
            busy: Vec::new(),
            scan_limit: i64::from(take.limit) + LOOKAHEAD,
            due_lanes: Vec::new(),
            has_named_lanes: false,
        };
        if search.bounds.is_some() {
            tracker.record_lanes(&take.lanes);
        }
        let messages = loop {
            let began = Instant::now();
            let round = self.commit_leases(group, &mut search).await?;
            if round.taken.len() <= 1 && backlog.lock().is_idle {
                tracker.record_idle_search(began.elapsed());
            } else {
                tracker.record_search(began.elapsed());
            }
            if round.taken.is_empty() && !round.may_have_missed {
                break Vec::new();
            }
            if let Some(bounds) = &search.bounds {
                tracker.record_taken(bounds, round.keyed().map(|(key, position, _)| (key, position)));
            }
            let keys = self.hand_over(group, &round, search.bounds.as_deref()).await;
            if keys.is_err() {
                Box::pin(self.undo_leases(group, &round.leases(), round.interrupted())).await;
            }
            let mut taken: Vec<_> = round.taken.into_iter().map(|(_, pending)| pending).collect();
            search.busy.extend(keys?);
            let is_busy = |key: &String| search.busy.contains(key);
            taken.retain(|pending| !pending.ordering_key.as_ref().is_some_and(is_busy));
            if !taken.is_empty() {
                break taken;
            }
        };
        Ok(Taken {
            messages,
            has_named_lanes: search
                .bounds
                .map_or(search.has_named_lanes, |bounds| bounds.has_named_lanes),
        })
    }

    /// Makes the next message of each leased ordering key visible to later dequeues. If another consumer is already
    /// working on a key, releases our leases for that key. Returns the keys whose leases were released.
    ///
    /// Two consumers can lease messages with the same key: one leases the key's first message, while a late commit or a
    /// retry puts another message ahead of it, which the other consumer leases. Each consumer calls this function after
    /// committing its leases, so at least one of them sees the conflict.
    async fn hand_over(&self, group: &ConsumerGroup, round: &Round, bounds: Option<&Bounds>) -> Result<Vec<String>> {
        let mut leases: Vec<Lease> = Vec::new();
        let mut last_positions = HashMap::new();
        for (key, position, pending) in round.keyed() {
            last_positions.insert(key, position);
            leases.push(pending.message.lease());
        }
        if leases.is_empty() {
            return Ok(Vec::new());
        }
        let statement = match bounds.and_then(|bounds| bounds.positions.as_ref()) {
            Some(_) => &self.sql.hand_over_within_bounds,
            None => &self.sql.hand_over,
        };
        let (keys, last_positions): (Vec<_>, Vec<_>) = (last_positions.iter())
            .map(|(key, position)| (key.to_string(), position.to_string()))
            .unzip();
        let query = self
            .leases_query(statement, group, &leases)
            .set("keys", keys)
            .set("last_positions", last_positions)
            .set("interrupted", round.interrupted())
            .set("lane", text(&round.lane))
            .set("front", round.first_due_at)
            .set_floors(bounds);
        values(self.db.run_urgently(query).await?)
    }

    async fn commit_leases(&self, group: &ConsumerGroup, search: &mut Search<'_>) -> Result<Round> {
        let mut tx = self.db.begin_with(&self.db.setups.with_indexes).await?;
        self.db.remember_session(&mut tx).await?;
        let backlog = &self.state.groups.of(group).backlog;
        // The general dequeue statement is expensive to plan and start, so we avoid it if we can. First, a cheap probe
        // query checks whether anything is due. Then we try a simpler statement that works without ordering keys.
        //
        // The general statement runs once per lane. With several lanes, we therefore always ask which of them are due.
        let has_one_lane = search.take.lanes.len() == 1;
        let assumed_probe = backlog
            .lock()
            .assumed_probe()
            .filter(|probe| has_one_lane || !probe.has_keys);
        let mut probe = match assumed_probe {
            Some(assumed_probe) => assumed_probe,
            None => self.probe(&mut tx, group, search).await?,
        };
        let mut round = self.lease_without_keys(&mut tx, group, probe, search).await?;
        if round.taken.is_empty() && assumed_probe.is_some_and(|assumed_probe| !assumed_probe.has_keys) {
            probe = self.probe(&mut tx, group, search).await?;
            if Some(probe) != assumed_probe {
                round = self.lease_without_keys(&mut tx, group, probe, search).await?;
            }
        }
        if round.taken.is_empty() && self.may_lease_due(&mut tx, group, probe, search).await? {
            round = self.lease_due(&mut tx, group, search).await?;
            backlog.lock().set_busy(!round.taken.is_empty());
        }
        // Repair messages that are stuck because of a stale `is_behind` flag. If we have scan bounds, the table has
        // many deleted rows, which makes this sweep slow. The code that refreshes the bounds then runs it less often
        // instead.
        if probe.has_keys && search.bounds.is_none() {
            round.may_have_missed |= self.sweep(&mut tx, group).await?;
        }
        if round.has_standbys {
            Box::pin(self.confirm_or_undo(tx, group, &round.leases(), round.interrupted())).await?;
        } else if search.take.is_durable || round.taken.is_empty() {
            tx.commit().await?;
        } else {
            tx.commit_without_flush().await?;
        }
        round.sort(&search.take.lanes);
        Ok(round)
    }

    /// Creates a query for the statement that `choose` picks, with the arguments of the whole dequeue.
    fn lanes_query<'g>(
        &self,
        choose: fn(&LaneScans) -> &Statement,
        group: &'g ConsumerGroup,
        search: &Search<'_>,
    ) -> Query<'g> {
        let bounds = search.bounds.as_deref();
        let query = match &search.take.lanes[..] {
            [lane] => (self.group_query(choose(&self.sql.one_lane), group)).set_lane(lane, bounds),
            lanes => (self.group_query(choose(&self.sql.many_lanes), group)).set_lanes(lanes, bounds),
        };
        search.set_limits(query)
    }

    async fn probe(
        &self,
        tx: &mut PostgresTx<P>,
        group: &ConsumerGroup,
        search: &mut Search<'_>,
    ) -> Result<QueueProbe> {
        let bounds = search.bounds.as_deref();
        let mut row = tx.row(self.lanes_query(|sql| &sql.probe, group, search)).await?;
        let numbers: String = row.take(probe_row::DUE_LANES)?;
        let index = |number: &str| number.parse::<usize>().ok()?.checked_sub(1);
        search.due_lanes = numbers.split(' ').filter_map(index).collect();
        search.due_lanes.sort_unstable();
        search.has_named_lanes = row.take(probe_row::HAS_NAMED_LANES)?;
        let has_interrupted: bool = row.take(probe_row::HAS_INTERRUPTED)?;
        let waiting = (!search.due_lanes.is_empty()).then_some(PendingState::Waiting);
        let probe = QueueProbe {
            due: has_interrupted.then_some(PendingState::Running).or(waiting),
            has_keys: row.take(probe_row::HAS_KEYS)? || bounds.is_some_and(|bounds| bounds.has_keys),
        };
        self.state.groups.of(group).backlog.lock().note_probe(probe);
        Ok(probe)
    }

    /// The fast path for groups without ordering keys. It may lease nothing even though messages are due, in which case
    /// the caller falls back to the general statement.
    async fn lease_without_keys(
        &self,
        tx: &mut PostgresTx<P>,
        group: &ConsumerGroup,
        probe: QueueProbe,
        search: &mut Search<'_>,
    ) -> Result<Round> {
        let Some(state) = probe.due.filter(|_| !probe.has_keys) else {
            return Ok(Round::default());
        };
        let query = if state == PendingState::Waiting {
            self.lanes_query(|sql| &sql.waiting_without_keys, group, search)
        } else {
            search.set_limits(self.group_query(&self.sql.take.interrupted_without_keys, group))
        };
        let mut rows = tx.rows(query).await?;
        let mut round = Round::default();
        if let Some(first) = rows.first_mut() {
            self.state.size.set(first.take(without_keys_row::TABLE_SIZE)?);
            search.has_named_lanes = first.take(without_keys_row::HAS_NAMED_LANES)?;
        }
        round.taken.reserve(rows.len());
        for row in rows {
            round.add(row, group, state)?;
        }
        Ok(round)
    }

    /// Returns `false` if the expensive [`lease_due`](Self::lease_due) would find nothing.
    ///
    /// `probe` may say that a message is due even though another consumer has locked it and is about to lease it. For
    /// waiting messages without ordering keys, we therefore check again, skipping locked rows.
    async fn may_lease_due(
        &self,
        tx: &mut PostgresTx<P>,
        group: &ConsumerGroup,
        probe: QueueProbe,
        search: &Search<'_>,
    ) -> Result<bool> {
        if probe.has_keys || probe.due != Some(PendingState::Waiting) {
            return Ok(probe.due.is_some());
        }
        let unlocked = tx
            .rows(self.lanes_query(|sql| &sql.any_unlocked, group, search))
            .await?;
        Ok(!unlocked.is_empty())
    }

    /// Runs the general statement for one lane after the other, until the dequeue is full.
    async fn lease_due(&self, tx: &mut PostgresTx<P>, group: &ConsumerGroup, search: &mut Search<'_>) -> Result<Round> {
        let take = search.take;
        let lanes: Vec<&LaneQuota> = match (&take.lanes[..], &search.due_lanes[..]) {
            ([lane], _) => vec![lane],
            (_, []) => vec![&NO_LANE],
            (lanes, due) => due.iter().filter_map(|index| lanes.get(*index)).collect(),
        };
        let mut round = Round::default();
        for lane in lanes {
            if !self.lease_from(tx, group, lane, search, &mut round).await? {
                break;
            }
        }
        Ok(round)
    }

    /// Adds interrupted messages, or else waiting messages of `lane`, to `round`. Returns whether the dequeue should go
    /// on to the next lane.
    async fn lease_from(
        &self,
        tx: &mut PostgresTx<P>,
        group: &ConsumerGroup,
        lane: &LaneQuota,
        search: &mut Search<'_>,
        round: &mut Round,
    ) -> Result<bool> {
        let (take, bounds, earlier) = (search.take, search.bounds.as_deref(), round.taken.len());
        let limit = take.limit.saturating_sub(u32::try_from(earlier).unwrap_or(u32::MAX));
        let bytes: usize = round
            .taken
            .iter()
            .map(|(_, pending)| pending.message.payload.len())
            .sum();
        if earlier > 0 && (limit == 0 || bytes >= take.bytes) {
            return Ok(false);
        }
        let query = |statement| {
            let query = self.group_query(statement, group);
            query.set_lane(lane, bounds).set_floors(bounds)
        };
        let dequeue = query(&self.sql.take.take)
            .set("limit", i64::from(limit))
            .set("per_key", i64::from(take.per_key.min(limit).max(1)))
            .set("lease", duration_to_micros(take.lease))
            .set("busy_keys", search.busy.clone())
            .set("max_bytes", i64::try_from(take.bytes - bytes).unwrap_or(i64::MAX))
            .set("scan_limit", search.scan_limit);
        let mut rows = tx.rows(dequeue).await?;
        // Every row repeats the summary columns, so read them from the first.
        let Some(summary) = rows.first_mut() else {
            return Ok(false);
        };
        let scanned: i64 = summary.take(take_row::SCANNED)?;
        let unhinted: i64 = summary.take(take_row::UNHINTED)?;
        self.state.size.set(summary.take(take_row::TABLE_SIZE)?);
        search.has_named_lanes = summary.take(take_row::HAS_NAMED_LANES)?;
        if earlier == 0 {
            round.lane.clone_from(&lane.lane);
            round.first_due_at = summary.take(take_row::FIRST_DUE_AT)?;
        }
        let mut has_interrupted = false;
        for mut row in rows {
            if let Some(previous_state) = optional_state(&mut row, take_row::PREVIOUS_STATE)? {
                has_interrupted |= previous_state == PendingState::Running;
                round.add(row, group, previous_state)?;
            }
        }

        let mut hinted = 0;
        let tolerated = i64::try_from((round.taken.len() - earlier) * SKIPPED_PER_MESSAGE).unwrap_or(i64::MAX);
        if unhinted >= MIN_SKIPPED_FOR_HINTS.max(tolerated) {
            let set_hints = query(&self.sql.ordering.set_hints).set("scan_limit", scanned);
            hinted = tx.value(set_hints).await?;
        }
        // If we hit the scan limit, there may be runnable messages beyond it, which later lanes must not overtake. If we
        // set `is_behind` flags, we locked messages to do so, and a concurrent dequeue may have skipped them. Either case
        // is worth a retry.
        let is_cut_short = scanned == search.scan_limit;
        round.may_have_missed |= is_cut_short || hinted > 0;
        // A retry has to scan the same messages again, except for the `hinted` ones that we just hid from dequeues.
        // Raise the limit by that number, so that the retry gets further.
        search.scan_limit += (scanned - hinted).max(0);
        Ok(!is_cut_short && !has_interrupted)
    }

    /// Repairs stuck messages in the next batch of ordering keys, unless it is too early to check again. Returns
    /// whether it repaired any.
    ///
    /// A message is stuck if it is first in line for its key, but still hidden from dequeues by the `is_behind` flag.
    pub(crate) async fn sweep(&self, tx: &mut PostgresTx<P>, group: &ConsumerGroup) -> Result<bool> {
        let backlog = &self.state.groups.of(group).backlog;
        let Some(first_key) = backlog.lock().start_sweep() else {
            return Ok(false);
        };
        let query = self.group_query(&self.sql.ordering.sweep, group);
        let mut row = tx
            .row(query.set("first_key", first_key).set("limit", KEYS_PER_SWEEP))
            .await?;
        let next_key = row.take::<Option<String>>(sweep_row::NEXT_KEY)?.unwrap_or_default();
        let has_repaired = row.take::<i64>(sweep_row::CLEARED_HINTS)? > 0;
        backlog.lock().end_sweep(next_key, has_repaired);
        Ok(has_repaired)
    }
}

fn optional_state(row: &mut Row, column: usize) -> Result<Option<PendingState>> {
    let name: Option<String> = row.take(column)?;
    Ok(name.as_deref().and_then(PendingState::from_name))
}
