//! Leases due messages, at a cost that does not depend on how many are pending.
//!
//! The search reads a page of *candidates*: messages that are due and not [marked](super::ordering). It compares them
//! with the queues of their ordering keys. Then it locks and leases those whose turn it is, and marks the others.

use std::collections::{HashMap, HashSet};

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, PendingMessage, PendingState, Result, Take, Transactions};

use super::lease;
use super::ordering::{self, Queues};
use super::rivals::{self, BusyKeys};
use crate::row::Entry;
use crate::sql::{Cursor, Statements};
use crate::store::{MySqlInbox, repeat_after_conflict};
use crate::tx::MySqlTx;

const MAX_PAGE: usize = 1_000;

/// The factor by which each page is larger than the one before it.
const GROWTH: usize = 10;

/// The number of marks after which a transaction commits, so that its work is not lost if the caller stops waiting.
const MAX_MARKS: usize = 1_000;

pub(super) async fn take(store: &MySqlInbox, group: &ConsumerGroup, take: Take) -> Result<Vec<PendingMessage>> {
    let mut busy = BusyKeys::new();
    loop {
        let mut taken = commit_leases(store, group, take, &busy).await?;
        if taken.is_empty() {
            return Ok(taken);
        }
        let keys = repeat_after_conflict(|| rivals::give_way(store, group, &taken)).await;
        if keys.is_err() {
            // The leases are committed. If they expired, each message would lose an attempt.
            let leases: Vec<_> = taken.iter().map(|pending| pending.message.lease()).collect();
            let _ = lease::release(store, group, &leases).await;
        }
        busy.extend(keys?);
        taken.retain(|pending| !rivals::is_busy(&busy, pending));
        if !taken.is_empty() {
            return Ok(taken);
        }
    }
}

async fn commit_leases(
    store: &MySqlInbox,
    group: &ConsumerGroup,
    take: Take,
    busy: &BusyKeys,
) -> Result<Vec<PendingMessage>> {
    let sql = &*store.sql;
    loop {
        let mut tx = store.begin().await?;
        let sweeps_first = store.sweeps.is_due(group);
        if sweeps_first {
            store.sweeps.run(&mut tx, sql, group).await?;
        }
        // A message whose run was interrupted may have crashed its process, so it is returned alone.
        let alone = Take::new(take.limit.min(1), take.lease);
        let mut search = Search::run(&mut tx, sql, group, PendingState::Running, alone, busy).await?;
        if search.taken.is_empty() {
            search = Search::run(&mut tx, sql, group, PendingState::Waiting, take, busy).await?;
        }
        let mut may_find_more = search.marks >= MAX_MARKS;
        if search.taken.is_empty() && !sweeps_first {
            may_find_more |= store.sweeps.run(&mut tx, sql, group).await?;
        }
        store.commit(tx).await?;
        if !search.taken.is_empty() || !may_find_more {
            return Ok(search.taken);
        }
    }
}

/// A search for due messages in one state.
struct Search<'s> {
    sql: &'s Statements,
    group: &'s ConsumerGroup,
    state: PendingState,
    take: Take,
    busy: &'s BusyKeys,
    taken: Vec<PendingMessage>,
    marks: usize,
}

/// Messages that can be taken together, from the beginning of a queue.
struct Turn<'q> {
    queue: &'q [Entry],
    length: usize,
}

impl<'s> Search<'s> {
    async fn run(
        tx: &mut MySqlTx,
        sql: &'s Statements,
        group: &'s ConsumerGroup,
        state: PendingState,
        take: Take,
        busy: &'s BusyKeys,
    ) -> Result<Self> {
        let mut search = Self {
            sql,
            group,
            state,
            take,
            busy,
            taken: Vec::new(),
            marks: 0,
        };
        let mut after = Cursor::default();
        // Begin with as few candidates as may be enough, because each can have a long queue.
        let mut page = MAX_PAGE.min(search.room().div_ceil(search.per_key()));
        while search.room() > 0 && search.marks < MAX_MARKS {
            let candidates = Entry::select(tx, vec![sql.queue.due(group, state, after, page)]).await?;
            let visited = search.visit(tx, &candidates).await?;
            if visited == candidates.len() && visited < page {
                break;
            }
            after = candidates[visited - 1].cursor;
            page = MAX_PAGE.min(page * GROWTH);
        }
        Ok(search)
    }

    const fn room(&self) -> usize {
        self.take.limit as usize - self.taken.len()
    }

    fn per_key(&self) -> usize {
        self.room().min(self.take.per_key as usize).max(1)
    }

    /// Takes or marks candidates, from the first on. Returns how many of them it has visited.
    async fn visit(&mut self, tx: &mut MySqlTx, candidates: &[Entry]) -> Result<usize> {
        let keys: Vec<&[u8]> = candidates
            .iter()
            .filter_map(|entry| entry.ordering_key.as_deref())
            .collect();
        let queues = ordering::queues(tx, self.sql, self.group, &keys, self.per_key() + 1).await?;
        let (turns, visited) = self.turns(candidates, &queues);
        let followers = followers(&candidates[..visited], &queues);

        // Other transactions may have changed the messages since they were read, so the locks check them again.
        let mut wanted: Vec<&Entry> = turns.iter().flat_map(|turn| &turn.queue[..turn.length]).collect();
        wanted.extend(&followers);
        let lock = |entry: &Entry| self.sql.pending.lock_due(self.group, entry.id, self.state);
        let locks = wanted.into_iter().map(lock).collect();
        let locked: HashSet<Uuid> = tx.script(locks).await?.ids()?;

        let mut marked: HashSet<Uuid> = followers.iter().map(|entry| entry.id).collect();
        marked.retain(|id| locked.contains(id));
        let (mut ids, mut statements) = (Vec::new(), Vec::new());
        for Turn { queue, length } in turns {
            let length = queue[..length]
                .iter()
                .take_while(|entry| locked.contains(&entry.id))
                .count();
            ids.extend(queue[..length].iter().map(|entry| entry.id));
            // Neither these messages nor the next one are behind a waiting message any more.
            for entry in queue.iter().take(length + 1) {
                marked.remove(&entry.id);
                if entry.is_behind && entry.is_waiting() {
                    statements.push(self.sql.queue.set_behind(self.group, entry.id, false));
                }
            }
        }
        self.marks += marked.len();
        statements.extend(marked.iter().map(|id| self.sql.queue.set_behind(self.group, *id, true)));
        tx.script(statements).await?;

        for mut leased in lease::grant(tx, self.sql, self.group, &ids, self.take.lease).await? {
            leased.state = self.state; // the row has the new state
            self.taken.push(leased);
        }
        Ok(visited)
    }

    /// Chooses messages until there is no room. Also returns how many candidates that has needed.
    fn turns<'q>(&self, candidates: &'q [Entry], queues: &'q Queues) -> (Vec<Turn<'q>>, usize) {
        let mut turns = Vec::new();
        let mut room = self.room();
        for (position, candidate) in candidates.iter().enumerate() {
            if room == 0 {
                return (turns, position);
            }
            let queue = match &candidate.ordering_key {
                Some(key) if self.busy.contains(key) => continue,
                Some(key) => queues.get(key).map_or(&[][..], Vec::as_slice),
                None => std::slice::from_ref(candidate),
            };
            if queue.first().is_some_and(|first| first.id == candidate.id) {
                let due = queue
                    .iter()
                    .take_while(|entry| entry.state == self.state && entry.due_in.is_zero());
                let length = due.count().min(self.per_key()).min(room);
                room -= length;
                turns.push(Turn { queue, length });
            }
        }
        (turns, candidates.len())
    }
}

/// Returns the waiting candidates that are behind another waiting message.
fn followers<'c>(candidates: &'c [Entry], queues: &Queues) -> Vec<&'c Entry> {
    let is_queued = |entry: &&Entry| entry.is_waiting() && entry.ordering_key.is_some();
    let mut first_waiting = HashMap::new();
    for entry in queues.values().flatten().chain(candidates).filter(is_queued) {
        let first = first_waiting.entry(&entry.ordering_key).or_insert(i64::MAX);
        *first = entry.cursor.position.min(*first);
    }
    candidates
        .iter()
        .filter(is_queued)
        .filter(|entry| entry.cursor.position > first_waiting[&entry.ordering_key])
        .collect()
}
