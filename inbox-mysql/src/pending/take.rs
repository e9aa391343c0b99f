//! Dequeues due messages under a lease, at a cost that does not depend on the number of pending messages.
//!
//! A dequeue [finds](super::search) the heads of as many ordering-key queues as fit in the batch, and fills the
//! remaining space with the messages that follow them. It then [unmarks the next message](super::ordering) in each
//! queue and leases the batch. After committing, it checks for [competing leases](key_conflicts).

use std::collections::HashMap;
use std::time::{Duration, Instant};

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, PendingMessage, Result, Take};

use super::bounds::Bounds;
use super::key_conflicts::{self, BusyKeys};
use super::ordering::Queues;
use super::row::{Entry, ids};
use super::search::{Search, SearchResult};
use super::sql::queue::IfLocked;
use super::{PendingMessages, lease};
use crate::connection::script::{get, parse};
use crate::schema::fragments::MAX_IN_LIST;
use crate::transaction::{MySqlTx, retry_on_conflict};

/// The number of payload sizes to query in the first step, before we have an average size to estimate from.
const INITIAL_SAMPLE_SIZE: usize = 8;

impl PendingMessages {
    pub(crate) async fn take(&self, group: &ConsumerGroup, take: Take) -> Result<Vec<PendingMessage>> {
        self.release_unconfirmed(group).await?;
        let mut busy = BusyKeys::new();
        loop {
            let mut taken = self.commit_leases(group, take, &mut busy).await?;
            if taken.is_empty() {
                return Ok(taken);
            }
            let keys = retry_on_conflict(|| self.resolve_key_conflicts(group, &taken)).await;
            if keys.is_err() {
                // The leases are already committed, so release them. Letting them expire would cost each message an
                // attempt.
                let leases: Vec<_> = taken.iter().map(|pending| pending.message.lease()).collect();
                let _ = self.release(group, &leases, None, Duration::ZERO).await;
            }
            busy.extend(keys?);
            taken.retain(|pending| !key_conflicts::is_busy(&busy, pending));
            if !taken.is_empty() {
                return Ok(taken);
            }
        }
    }

    /// Finds due messages, leases them and commits. If nothing is due, this takes one round trip besides the begin and
    /// the commit.
    async fn commit_leases(
        &self,
        group: &ConsumerGroup,
        take: Take,
        busy: &mut BusyKeys,
    ) -> Result<Vec<PendingMessage>> {
        let mut search = None;
        loop {
            let (mut tx, due) = self.begin_with_due(group).await?;
            let begin_search = || Search::within(self.bounds_tracker.bounds(group, Instant::now()));
            let mut queues = Queues::new(&mut tx, &self.sql, group);
            let found = search
                .get_or_insert_with(begin_search)
                .run(&mut queues, take, &due, busy)
                .await?;
            let taken = lease_found(&mut queues, take, &found, busy).await?;
            let needs_sweep = due.iter().any(|entry| entry.is_behind) && self.sweeps.is_due(group, taken.is_empty());
            let has_unmarked = needs_sweep && self.sweeps.run(&mut tx, &self.sql, group).await?;
            self.commit_and_track(tx, group, &taken).await?;
            if !taken.is_empty() {
                return Ok(taken);
            }
            // Restart the search if the sweep unmarked messages, or if we found queue heads but leased nothing, which
            // means that their keys have become busy.
            if has_unmarked || !found.heads.is_empty() {
                search = None;
            } else if !found.has_many_followers() {
                return Ok(taken);
            }
        }
    }

    /// Begins a transaction, and returns the first due message of each kind: expired lease, waiting, and marked with
    /// `is_behind`.
    async fn begin_with_due(&self, group: &ConsumerGroup) -> Result<(MySqlTx, Vec<Entry>)> {
        let requested_at = Instant::now();
        let mut tx = self.sessions.begin_internal().await?;
        let began = Instant::now();
        let bounds = self.bounds_tracker.bounds(group, began);
        let rows = tx.script(self.sql.any_due(group, bounds)).await?.rows;
        let due: Vec<Entry> = rows.iter().skip(1).map(Entry::read).collect::<Result<_>>()?;
        let now = rows.first().map(|row| get(row, 0)).transpose()?;
        let found = Bounds::after(&due, now.unwrap_or_default());
        if bounds.is_some() {
            self.bounds_tracker.advance(group, found);
        } else {
            let delay = began.elapsed().saturating_sub(began - requested_at);
            self.bounds_tracker.restart(group, found, delay, Instant::now());
        }
        Ok((tx, due))
    }
}

/// Leases the queue heads in `found` and as many of the messages behind them as fit, and marks `found.followers` with
/// `is_behind`. If a key's next waiting message cannot be locked, skips that key and adds it to `busy`.
async fn lease_found(
    queues: &mut Queues<'_>,
    take: Take,
    found: &SearchResult,
    busy: &mut BusyKeys,
) -> Result<Vec<PendingMessage>> {
    let mut chosen = found.heads.clone();
    if chosen.iter().all(|head| can_batch(head, take)) {
        add_followers(queues, take, &mut chosen).await?;
    }
    chosen.truncate(count_fitting(queues, &ids(&chosen), take.bytes.max(1)).await?);

    let keys: Vec<&[u8]> = found.followers.iter().filter_map(Entry::key).collect();
    let predecessors = queues.lock_predecessors(&keys, &chosen, IfLocked::Skip).await?;
    queues.mark(&found.followers, &predecessors).await?;
    chosen.retain(|entry| entry.key().is_none_or(|key| !predecessors.missed.contains(key)));
    busy.extend(predecessors.missed);

    let mut leased = lease::grant(queues, &ids(&chosen), take.lease).await?;
    let states: HashMap<Uuid, _> = chosen.iter().map(|entry| (entry.id, entry.state)).collect();
    for pending in &mut leased {
        pending.state = states[&pending.message.id.as_uuid()]; // the row has the new state
    }
    Ok(leased)
}

/// Returns whether a message may be dequeued in a batch with others. It must be due, and must not need isolation
/// because its lease expired.
fn can_batch(entry: &Entry, take: Take) -> bool {
    entry.is_due() && (entry.is_waiting() || !take.isolates_interrupted)
}

/// Fills the batch by locking the messages that directly follow the `chosen` ones in their queues, and appending them.
/// The ordering keys share the remaining space equally. Space that a key does not use goes to the others in the next
/// iteration.
async fn add_followers(queues: &mut Queues<'_>, take: Take, chosen: &mut Vec<Entry>) -> Result<()> {
    let limit = take.limit as usize;
    let per_key = take.per_key as usize;
    // The last chosen message of each key that may have more messages. Each of these keys has `length` messages in the
    // batch so far.
    let mut ends: Vec<Entry> = chosen.iter().filter(|head| head.key().is_some()).cloned().collect();
    let mut length = 1;
    while !ends.is_empty() && length < per_key && chosen.len() < limit {
        let remaining = limit - chosen.len();
        let share = remaining.div_ceil(ends.len()).min(per_key - length);
        let read = |end: &Entry| Some(queues.sql.of_key(queues.group, end.key()?, end.cursor.position, share));
        let next = Entry::select(queues.tx, ends.iter().filter_map(read).collect()).await?;
        let runs: Vec<&[Entry]> = next.chunk_by(|previous, next| previous.key() == next.key()).collect();
        let mut wanted = Vec::new();
        for run in &runs {
            wanted.extend(run.iter().take_while(|entry| can_batch(entry, take)));
        }
        wanted.truncate(remaining);
        let locked = queues.lock(&wanted, IfLocked::Skip).await?;
        let mut locked: HashMap<Uuid, Entry> = locked.into_iter().map(|entry| (entry.id, entry)).collect();
        ends.clear();
        for run in runs {
            let before = chosen.len();
            chosen.extend(
                run.iter()
                    .map_while(|entry| locked.remove(&entry.id).filter(Entry::is_due)),
            );
            ends.extend(chosen[before..].get(share - 1).cloned());
        }
        length += share;
    }
    Ok(())
}

/// Returns how many of `ids` fit in a payload budget of `bytes`, including the message that reaches the budget.
///
/// The server has to read a payload to compute its length, even though it does not send it. Each step therefore
/// measures only as many messages as are likely to fit.
async fn count_fitting(queues: &mut Queues<'_>, ids: &[Uuid], bytes: usize) -> Result<usize> {
    if bytes == usize::MAX || ids.len() < 2 {
        return Ok(ids.len());
    }
    let mut count = 0;
    let mut sum = 0;
    let mut step = INITIAL_SAMPLE_SIZE;
    while count < ids.len() && sum < bytes {
        let next = &ids[count..][..step.min(ids.len() - count)];
        let queries = next.chunks(MAX_IN_LIST).map(|ids| queues.sql.sizes(queues.group, ids));
        let mut sizes: HashMap<Uuid, u32> = HashMap::new();
        for row in &queues.tx.script(queries.collect()).await?.rows {
            sizes.insert(get(row, 0)?, parse(row, 1)?);
        }
        for id in next {
            if sum < bytes {
                sum = sum.saturating_add(sizes.get(id).map_or(0, |size| *size as usize));
                count += 1;
            }
        }
        step = bytes.saturating_sub(sum).div_ceil((sum / count).max(1));
    }
    Ok(count)
}
