//! Leases due messages. The module `sql::take` explains how they are found.

mod idle;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use inbox_core::uuid::Uuid;
use inbox_core::{
    ConsumerGroup, Lease, Pending, PendingMessage, PendingState, Result, Take, Transactions, duration_to_micros,
};

use super::row::read;
use crate::bounds::Bounds;
use crate::caches::backlog::{Glance, Prospect};
use crate::connection::one;
use crate::driver::{Pool, Query, Row};
use crate::sql::signatures::{
    GiveWayArguments, HintsArguments, TakeArguments, WithoutKeysArguments, glance_row, leased_row, sweep_row, take_row,
    without_keys_row,
};
use crate::store::PostgresInbox;
use crate::tx::PostgresTx;

/// How many waiting messages a statement looks at besides those that it takes.
const LOOKAHEAD: i64 = 2_000;

/// Passing over fewer messages than this in each take costs less than setting and clearing their hints.
const WORTH_HINTS: i64 = 32;

/// The same holds for this many per message that the take has got.
const PASSED_PER_MESSAGE: usize = 4;

const KEYS_PER_SWEEP: i64 = 1_000;

/// What a take has learned in its earlier rounds.
struct Search {
    take: Take,
    /// Keys that another consumer has.
    busy: Vec<String>,
    /// How many waiting messages to look at.
    reach: i64,
    bounds: Option<Arc<Bounds>>,
}

/// The result of one transaction.
#[derive(Default)]
struct Round {
    /// The leased messages with their positions, in that order.
    taken: Vec<(i64, PendingMessage)>,
    /// Whether another round can find what this one could not.
    may_have_missed: bool,
    /// The next messages of its keys must not be due before this time, in microseconds since 1970.
    front: Option<i64>,
}

impl Round {
    /// Adds a whole message that is followed by its position.
    fn add(&mut self, mut row: Row, group: &ConsumerGroup, previous_state: PendingState) -> Result<()> {
        let position = row.take(leased_row::POSITION)?;
        let mut pending = read(row, group)?;
        pending.state = previous_state;
        self.taken.push((position, pending));
        Ok(())
    }
}

impl<P: Pool> PostgresInbox<P> {
    pub(super) async fn take_due(&self, group: &ConsumerGroup, take: Take) -> Result<Vec<PendingMessage>> {
        let surveyor = self.shared.surveyors.of(group);
        let prospect = self.shared.backlog.start_take(group);
        if prospect == Prospect::NewMessage {
            let taken = self.take_new(group, take, &surveyor).await?;
            if !taken.is_empty() {
                return Ok(taken);
            }
        }
        let mut search = Search {
            bounds: surveyor.bounds(self, group).await?,
            take,
            busy: Vec::new(),
            reach: i64::from(take.limit) + LOOKAHEAD,
        };
        if prospect != Prospect::Work {
            let began = Instant::now();
            let is_idle = self.is_still_idle(group, search.bounds.as_deref()).await?;
            surveyor.spent_idly(began.elapsed());
            if is_idle {
                return Ok(Vec::new());
            }
        }
        loop {
            let began = Instant::now();
            let round = self.commit_leases(group, &mut search).await?;
            surveyor.spent(began.elapsed());
            if round.taken.is_empty() && !round.may_have_missed {
                return Ok(Vec::new());
            }
            if let Some(bounds) = &search.bounds {
                let keyed = round
                    .taken
                    .iter()
                    .filter_map(|(position, pending)| Some((pending.ordering_key.as_deref()?, *position)));
                surveyor.taken(bounds, keyed);
            }
            let keys = self.give_way(group, &round, search.bounds.as_deref()).await;
            let mut taken: Vec<_> = round.taken.into_iter().map(|(_, pending)| pending).collect();
            if keys.is_err() {
                // The leases are committed. If they expired, each message would lose an attempt.
                let leases: Vec<_> = taken.iter().map(|pending| pending.message.lease()).collect();
                let _ = self.release_batch(group, &leases).await;
            }
            search.busy.extend(keys?);
            taken.retain(|pending| {
                pending
                    .ordering_key
                    .as_ref()
                    .is_none_or(|key| !search.busy.contains(key))
            });
            if !taken.is_empty() {
                return Ok(taken);
            }
        }
    }

    /// Hands each key over to its next message. Gives back the messages of keys that another consumer has, and returns
    /// these keys.
    ///
    /// A late commit or a retry can put a message in front of one that is being taken. Both consumers look only after
    /// they have committed their leases, so at least one of them sees the other.
    async fn give_way(&self, group: &ConsumerGroup, round: &Round, bounds: Option<&Bounds>) -> Result<Vec<String>> {
        let mut leases: Vec<Lease> = Vec::new();
        let mut interrupted: Vec<Uuid> = Vec::new();
        let mut last_positions = HashMap::new();
        for (position, pending) in &round.taken {
            let Some(key) = &pending.ordering_key else { continue };
            last_positions.insert(key, position);
            leases.push(pending.message.lease());
            if pending.state == PendingState::Running {
                interrupted.push(pending.message.id.as_uuid());
            }
        }
        if leases.is_empty() {
            return Ok(Vec::new());
        }
        let (keys, last_positions): (Vec<String>, Vec<String>) = last_positions
            .into_iter()
            .map(|(key, position)| (key.clone(), position.to_string()))
            .unzip();
        let arguments = GiveWayArguments {
            keys,
            last_positions,
            interrupted,
            front: round.front,
            has_bounds: i64::from(bounds.is_some()),
        };
        let query = |sql| arguments.bind(self.on_leases(sql, group, &leases));
        let query = match bounds.and_then(|bounds| bounds.positions.as_deref()) {
            Some(lowest) => query(&self.sql.take.give_way_within_bounds).bind(lowest),
            None => query(&self.sql.take.give_way),
        };
        let busy = self.run_urgently(query).await?;
        busy.into_iter().map(|mut row| row.take(0)).collect()
    }

    async fn commit_leases(&self, group: &ConsumerGroup, search: &mut Search) -> Result<Round> {
        let mut tx = self.begin_with(&self.shared.with_indexes).await?;
        self.remember_session(&mut tx).await?;
        let backlog = &self.shared.backlog;
        // The statement that takes any message is expensive to plan and to start, so cheaper ones come first.
        let guess = backlog.guess(group);
        let mut glance = match guess {
            Some(guess) => guess,
            None => self.glance(&mut tx, group, search).await?,
        };
        let mut round = self.lease_without_keys(&mut tx, group, glance, search).await?;
        if round.taken.is_empty() && guess.is_some_and(|guess| !guess.has_keys) {
            glance = self.glance(&mut tx, group, search).await?;
            if Some(glance) != guess {
                round = self.lease_without_keys(&mut tx, group, glance, search).await?;
            }
        }
        if glance.due.is_some() && round.taken.is_empty() {
            round = self.lease_due(&mut tx, group, search).await?;
            backlog.set_busy(group, !round.taken.is_empty());
        }
        // With bounds, a sweep is slow, and surveys decide when it is due.
        if glance.has_keys && search.bounds.is_none() {
            round.may_have_missed |= self.sweep(&mut tx, group).await?;
        }
        self.commit(tx).await?;
        round.taken.sort_by_cached_key(|(position, _)| *position);
        Ok(round)
    }

    async fn glance(&self, tx: &mut PostgresTx<P>, group: &ConsumerGroup, search: &Search) -> Result<Glance> {
        let bounds = search.bounds.as_deref();
        let rows = tx.rows(self.glance_query(group, bounds)).await?;
        self.read_glance(rows, group, bounds)
    }

    fn glance_query<'a>(&self, group: &'a ConsumerGroup, bounds: Option<&Bounds>) -> Query<'a> {
        self.on_pending(&self.sql.take.glance, group).bind_times(bounds)
    }

    fn read_glance(&self, rows: Vec<Row>, group: &ConsumerGroup, bounds: Option<&Bounds>) -> Result<Glance> {
        let mut row = one(rows)?;
        let glance = Glance {
            due: optional_state(&mut row, glance_row::DUE_STATE)?,
            has_keys: row.take(glance_row::HAS_KEYS)? || bounds.is_some_and(|bounds| bounds.has_keys),
        };
        self.shared.backlog.note_glance(group, glance);
        Ok(glance)
    }

    /// Can lease nothing although messages are due.
    async fn lease_without_keys(
        &self,
        tx: &mut PostgresTx<P>,
        group: &ConsumerGroup,
        glance: Glance,
        Search { take, bounds, .. }: &Search,
    ) -> Result<Round> {
        let (state, sql) = match glance.due.filter(|_| !glance.has_keys) {
            Some(state @ PendingState::Waiting) => (state, &self.sql.take.waiting_without_keys),
            Some(state @ PendingState::Running) if !take.isolates_interrupted => {
                (state, &self.sql.take.interrupted_without_keys)
            }
            _ => return Ok(Round::default()),
        };
        let query = self.without_keys_query(sql, group, *take, bounds.as_deref());
        self.read_without_keys(tx.rows(query).await?, group, state)
    }

    fn without_keys_query<'a>(
        &self,
        sql: &str,
        group: &'a ConsumerGroup,
        take: Take,
        bounds: Option<&Bounds>,
    ) -> Query<'a> {
        let arguments = WithoutKeysArguments {
            limit: i64::from(take.limit),
            lease_micros: duration_to_micros(take.lease),
            most_bytes: i64::try_from(take.bytes).unwrap_or(i64::MAX),
        };
        arguments.bind(self.on_pending(sql, group)).bind_times(bounds)
    }

    fn read_without_keys(&self, mut rows: Vec<Row>, group: &ConsumerGroup, state: PendingState) -> Result<Round> {
        let mut round = Round::default();
        if let Some(first) = rows.first_mut() {
            self.shared.pending_size.set(first.take(without_keys_row::TABLE_SIZE)?);
        }
        round.taken.reserve(rows.len());
        for row in rows {
            round.add(row, group, state)?;
        }
        Ok(round)
    }

    async fn lease_due(&self, tx: &mut PostgresTx<P>, group: &ConsumerGroup, search: &mut Search) -> Result<Round> {
        let take = search.take;
        let arguments = TakeArguments {
            limit: i64::from(take.limit),
            per_key: i64::from(take.per_key.min(take.limit).max(1)),
            lease_micros: duration_to_micros(take.lease),
            skipped_keys: search.busy.clone(),
            most_bytes: i64::try_from(take.bytes).unwrap_or(i64::MAX),
            isolates: i64::from(take.isolates_interrupted),
            reach: search.reach,
        };
        let query = arguments
            .bind(self.on_pending(&self.sql.take.take, group))
            .bind_bounds(search.bounds.as_deref());
        let mut round = Round::default();
        let (mut looked_at, mut unhinted, mut size) = (0, 0, 0);
        for mut row in tx.rows(query).await? {
            looked_at = row.take(take_row::LOOKED_AT)?;
            unhinted = row.take(take_row::UNHINTED)?;
            size = row.take(take_row::TABLE_SIZE)?;
            round.front = row.take(take_row::FRONT)?;
            if let Some(previous_state) = optional_state(&mut row, take_row::PREVIOUS_STATE)? {
                round.add(row, group, previous_state)?;
            }
        }
        self.shared.pending_size.set(size);

        let mut hinted = 0;
        let tolerated = i64::try_from(round.taken.len() * PASSED_PER_MESSAGE).unwrap_or(i64::MAX);
        if unhinted >= WORTH_HINTS.max(tolerated) {
            let query = HintsArguments { reach: looked_at }.bind(self.on_pending(&self.sql.take.set_hints, group));
            hinted = one(tx.rows(query.bind_bounds(search.bounds.as_deref())).await?)?.take(0)?;
        }
        // Setting hints locks messages, so another take may have passed over them.
        round.may_have_missed = looked_at == search.reach || hinted > 0;
        // The next round looks past the messages that are still in its way.
        search.reach += (looked_at - hinted).max(0);
        Ok(round)
    }

    /// Continues the sweep unless it rests. Returns whether a first message had the hint.
    pub(crate) async fn sweep(&self, tx: &mut PostgresTx<P>, group: &ConsumerGroup) -> Result<bool> {
        match self.start_sweep(group) {
            Some(query) => self.end_sweep(tx.rows(query).await?, group),
            None => Ok(false),
        }
    }

    fn start_sweep<'a>(&self, group: &'a ConsumerGroup) -> Option<Query<'a>> {
        let first_key = self.shared.backlog.start_sweep(group)?;
        let query = self.on_pending(&self.sql.take.sweep, group);
        Some(query.bind(first_key).bind(KEYS_PER_SWEEP))
    }

    fn end_sweep(&self, rows: Vec<Row>, group: &ConsumerGroup) -> Result<bool> {
        let mut row = one(rows)?;
        let next_key: Option<String> = row.take(sweep_row::NEXT_KEY)?;
        let has_repaired = row.take::<i64>(sweep_row::CLEARED_HINTS)? > 0;
        self.shared
            .backlog
            .end_sweep(group, next_key.unwrap_or_default(), has_repaired);
        Ok(has_repaired)
    }
}

fn optional_state(row: &mut Row, column: usize) -> Result<Option<PendingState>> {
    let name: Option<String> = row.take(column)?;
    Ok(name.as_deref().and_then(PendingState::from_name))
}
