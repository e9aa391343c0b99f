//! Dequeues ("takes") due messages by leasing them.
//!
//! A dequeue acquires the group's lock and then runs in *rounds*. Each round finds *candidates* (due messages) outside
//! a transaction. Then, in one transaction, it reads the front of their queues, chooses messages and leases them.
//! Another round follows after a write conflict, or if the round leased nothing but more candidates may exist.
//!
//! The caller cancels a dequeue that runs too long, and other consumers wait for the lock in the meantime. Each dequeue
//! therefore has a time *budget*, after which it stops searching and leases what it has found.

mod candidates;
mod lock;
mod plan;
mod write;

use std::collections::HashSet;
use std::time::{Duration, Instant};

use inbox_core::{ConsumerGroup, ErrorKind, PendingMessage, Result, Take, Taken};
use mongodb::bson::DateTime;

use self::candidates::Candidates;
use self::lock::TakeLock;
use self::plan::{Plan, QueueName};
use crate::connection::Connection;

/// The maximum number of messages per dequeue. It also caps how many more due messages each repeated search reads.
const MAX_MESSAGES: u32 = 1_000;
/// How many more due messages to read than we want to lease, because some of them usually cannot be leased.
const SPARE_CANDIDATES: u32 = 16;
/// A dequeue repeats its search for due messages to find more distinct ordering keys. After this many repeats, it
/// leases from the keys that it has found.
const ROUNDS_FOR_MORE_QUEUES: u32 = 4;
/// After this many write conflicts, stop trying to take over expired leases. A slow handler's transaction may have a
/// whole batch of those rows locked.
const CONFLICTS_FOR_EXPIRED: u32 = 4;
const MAX_CONFLICTS: u32 = 32;
/// A dequeue may search for messages for the store's `longest_wait` timeout divided by this. We leave the rest of the
/// timeout for leasing the messages, which takes a few times longer than reading them.
const BUDGET_DIVISOR: u32 = 5;

/// Where a dequeue looks for messages: among the expired leases, or in one lane.
struct Source<'t> {
    /// `None` for the expired leases.
    lane: Option<&'t str>,
    quota: u32,
    /// How many candidates the next round reads.
    window: u32,
}

/// The state of one dequeue, carried from round to round.
struct Search<'t> {
    take: &'t Take,
    /// The maximum number of messages that the next round leases.
    limit: u32,
    /// In order of preference. We refer to a source by its index in this list, its *rank*.
    sources: Vec<Source<'t>>,
    has_named_lanes: bool,
    /// How many due messages the next round reads in addition to those that it will see again from earlier rounds.
    step: u32,
    began: Instant,
    budget: Duration,
    /// Whether we have fallen back to the smallest possible transactions, because larger ones failed. Each transaction
    /// then changes only one ordering key's queue, and leases at most one message.
    is_narrow: bool,
    rounds: u32,
    conflicts: u32,
    /// Queues to exclude from later rounds, because a round that wrote to them failed.
    skipped: HashSet<QueueName>,
}

impl<'t> Search<'t> {
    fn new(take: &'t Take, budget: Duration) -> Self {
        let limit = if take.bytes == 0 {
            0
        } else {
            take.limit.min(MAX_MESSAGES)
        };
        let lanes = take
            .lanes
            .iter()
            .map(|lane| (Some(lane.lane.as_str()), lane.quota.min(limit)));
        let sources = [(None, limit)].into_iter().chain(lanes).filter(|(_, quota)| *quota > 0);
        let source = |(lane, quota)| Source {
            lane,
            quota,
            window: quota + SPARE_CANDIDATES,
        };
        Self {
            take,
            limit,
            sources: sources.map(source).collect(),
            has_named_lanes: false,
            step: limit + SPARE_CANDIDATES,
            began: Instant::now(),
            budget,
            is_narrow: false,
            rounds: 0,
            conflicts: 0,
            skipped: HashSet::new(),
        }
    }

    fn is_over_budget(&self) -> bool {
        self.began.elapsed() >= self.budget
    }

    fn wants_more_queues(&self) -> bool {
        self.rounds < ROUNDS_FOR_MORE_QUEUES && !self.is_over_budget()
    }

    const fn takes_expired(&self) -> bool {
        self.conflicts < CONFLICTS_FOR_EXPIRED
    }

    /// Counts a failed transaction, and excludes all the `queues` that it tried to write from the following attempts.
    ///
    /// The server does not say which message caused a write conflict. We skip them all, because usually one other
    /// transaction has locked them all. The transaction may also have been too large for the server's cache.
    /// [`narrow`](Self::narrow) handles that case by retrying the skipped queues one message at a time.
    fn skip(&mut self, queues: Vec<QueueName>) {
        self.conflicts += 1;
        self.skipped.extend(queues);
    }

    /// Switches to retrying the skipped queues, one message at a time. Returns `false` if we already did that or if no
    /// queue was skipped.
    fn narrow(&mut self) -> bool {
        if self.is_narrow || self.skipped.is_empty() {
            return false;
        }
        self.is_narrow = true;
        self.limit = 1;
        self.skipped = HashSet::new();
        true
    }

    /// Raises how many due messages the next round reads from a source, so that it gets further than this round.
    ///
    /// - `unchanged` is how many of this round's messages the next query will return again. We add `step` new ones.
    /// - `took` is the duration of this round. `step` only grows if the round stayed within the time budget.
    fn widen(&mut self, rank: usize, unchanged: u32, took: Duration) {
        let window = &mut self.sources[rank].window;
        self.rounds += 1;
        if took < self.budget {
            self.step = MAX_MESSAGES.min(*window * 4);
        }
        *window = unchanged + self.step;
    }
}

pub(crate) async fn take(conn: &Connection, group: &ConsumerGroup, take: &Take) -> Result<Taken> {
    conn.require_setup().await?;
    let mut search = Search::new(take, conn.longest_wait / BUDGET_DIVISOR);
    let lock = Box::pin(TakeLock::acquire(conn, group, &mut search)).await?;
    let mut taken = Taken {
        messages: Vec::new(),
        has_named_lanes: search.has_named_lanes,
    };
    if let Some(lock) = lock {
        // Waiting for the lock does not count toward the budget.
        search.began = Instant::now();
        let rounds = Box::pin(rounds(conn, group, search, lock.server_time));
        taken.messages = Box::pin(lock.run(rounds)).await?;
    }
    Ok(taken)
}

async fn rounds(
    conn: &Connection,
    group: &ConsumerGroup,
    mut search: Search<'_>,
    now: DateTime,
) -> Result<Vec<PendingMessage>> {
    while search.conflicts < MAX_CONFLICTS {
        let began = Instant::now();
        let candidates = Candidates::find(conn, group, &search, now).await?;
        let mut plan = Plan::default();
        match round(conn, group, &search, &candidates, &mut plan).await {
            Ok(taken) if !taken.is_empty() => return Ok(taken),
            Ok(_) => match plan.unfinished {
                Some(rank) => {
                    let unchanged = candidates.found_in(rank).saturating_sub(plan.marked());
                    search.widen(rank, unchanged, began.elapsed());
                }
                None if search.narrow() => {}
                None => break,
            },
            Err(error) if error.kind() == ErrorKind::Conflict => search.skip(plan.into_names()),
            // The server rejected the transaction as too large. Skip its queues, and retry them one by one later.
            Err(error) if error.kind() == ErrorKind::InvalidInput && !search.is_narrow => {
                search.skip(plan.into_names());
            }
            Err(error) => return Err(error),
        }
    }
    Ok(Vec::new())
}

/// Plans and leases messages in one transaction. Fills in `plan` even if the write fails, so that the caller knows
/// which queues to skip.
async fn round(
    conn: &Connection,
    group: &ConsumerGroup,
    search: &Search<'_>,
    candidates: &Candidates,
    plan: &mut Plan,
) -> Result<Vec<PendingMessage>> {
    let mut tx = conn.begin_internal().await?;
    let taken = async {
        let mut ops = tx.ops(conn).await?;
        *plan = Plan::make(&mut ops, group, search, candidates).await?;
        write::write(&mut ops, group, plan, search.take.lease).await
    };
    let taken = taken.await;
    let with_state = |pending: &PendingMessage| (pending.message.lease(), pending.state);
    let granted: Vec<_> = taken.iter().flatten().map(with_state).collect();
    conn.end_with_leases(tx, taken, group, &granted).await
}
