//! Leases due messages.
//!
//! A take waits for its *turn*, and then works in rounds. Each finds *candidates* without a transaction, and then
//! reads the front of their queues, chooses and writes in one. It needs another round if it has met a lock, or if marks let
//! it look further.
//!
//! The caller cancels a take that lasts too long, and the others wait meanwhile. So a take has a *budget* of time, after
//! which it leases what it has found.

mod candidates;
mod lock;
mod plan;
mod write;

use std::collections::HashSet;
use std::time::{Duration, Instant};

use inbox_core::{ConsumerGroup, ErrorKind, PendingMessage, Result, Take};
use mongodb::bson::DateTime;

use self::candidates::Candidates;
use self::lock::TakeLock;
use self::plan::{Plan, QueueName};
use crate::connection::Connection;

/// The most messages in one take, and the most candidates that one round marks.
const MAX_MESSAGES: u32 = 1_000;
/// Most takes find some candidates that they cannot lease.
const SPARE_CANDIDATES: u32 = 16;
/// After this many rounds, a take is content with the queues that it has found.
const ROUNDS_FOR_MORE_QUEUES: u32 = 4;
/// After this many conflicts, a take leaves expired leases alone, because a slow transaction may have a whole batch of
/// them.
const CONFLICTS_FOR_EXPIRED: u32 = 4;
const MAX_CONFLICTS: u32 = 32;
/// The budget is this part of the store's `longest_wait`. Writing what was read in that time takes a few times as long.
const BUDGET_DIVISOR: u32 = 5;

/// What one take has learned in its rounds so far.
struct Search {
    take: Take,
    /// How many candidates to read.
    window: u32,
    /// How many of them no earlier round has read.
    step: u32,
    began: Instant,
    budget: Duration,
    /// Whether a round leases only one message, or marks in only one queue.
    is_narrow: bool,
    rounds: u32,
    conflicts: u32,
    /// The queues of the rounds that had a conflict.
    skipped: HashSet<QueueName>,
}

impl Search {
    fn new(mut take: Take, budget: Duration) -> Self {
        take.limit = take.limit.min(MAX_MESSAGES);
        Self {
            take,
            window: take.limit + SPARE_CANDIDATES,
            step: take.limit + SPARE_CANDIDATES,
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

    /// The server does not say which message is locked. Usually, one transaction has them all. But large messages
    /// that exceed its cache look the same.
    fn skip(&mut self, queues: Vec<QueueName>) {
        self.conflicts += 1;
        self.skipped.extend(queues);
    }

    /// Returns to the queues that were passed over, for one message at a time. Returns `false` if that is pointless.
    fn narrow(&mut self) -> bool {
        if self.is_narrow || self.skipped.is_empty() {
            return false;
        }
        self.is_narrow = true;
        self.take.limit = 1;
        self.skipped = HashSet::new();
        true
    }

    /// Makes the next round read past the candidates that this one has left as they were. Only quick rounds grow.
    fn widen(&mut self, unchanged: u32, took: Duration) {
        self.rounds += 1;
        if took < self.budget {
            self.step = MAX_MESSAGES.min(self.window * 4);
        }
        self.window = unchanged + self.step;
    }
}

pub(crate) async fn take(conn: &Connection, group: &ConsumerGroup, take: Take) -> Result<Vec<PendingMessage>> {
    conn.require_setup().await?;
    if take.limit == 0 {
        return Ok(Vec::new());
    }
    let Some(lock) = Box::pin(TakeLock::acquire(conn, group)).await? else {
        return Ok(Vec::new());
    };
    let search = Search::new(take, conn.longest_wait / BUDGET_DIVISOR);
    let rounds = Box::pin(rounds(conn, group, search, lock.server_time));
    Box::pin(lock.run(rounds)).await
}

async fn rounds(
    conn: &Connection,
    group: &ConsumerGroup,
    mut search: Search,
    now: DateTime,
) -> Result<Vec<PendingMessage>> {
    while search.conflicts < MAX_CONFLICTS {
        let began = Instant::now();
        let candidates = Candidates::find(conn, group, &search, now).await?;
        let mut plan = Plan::default();
        match round(conn, group, &search, &candidates, &mut plan).await {
            Ok(taken) if !taken.is_empty() => return Ok(taken),
            Ok(_) if plan.may_have_more => {
                search.widen(candidates.len().saturating_sub(plan.marked()), began.elapsed());
            }
            Ok(_) if search.narrow() => {}
            Ok(_) => break,
            Err(error) if error.kind() == ErrorKind::Conflict => search.skip(plan.into_names()),
            // The transaction is too large.
            Err(error) if error.kind() == ErrorKind::InvalidInput && !search.is_narrow => {
                search.skip(plan.into_names());
            }
            Err(error) => return Err(error),
        }
    }
    Ok(Vec::new())
}

/// Leaves its decisions in `plan`, even if it fails.
async fn round(
    conn: &Connection,
    group: &ConsumerGroup,
    search: &Search,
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
