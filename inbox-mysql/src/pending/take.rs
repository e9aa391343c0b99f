//! Dequeues due messages under a lease, at a cost that does not depend on the number of pending messages.
//!
//! Messages with the same ordering key form a queue. A dequeue has these steps:
//!
//! 1. [Find](super::search) the heads of as many queues as fit in a lane's quota.
//! 2. Fill the rest of the quota with the messages that follow those heads, and go on to the next lane.
//! 3. [Clear `is_behind`](super::ordering) on the message that is now next in each queue, so that searches find it.
//! 4. Lease the batch and commit.
//! 5. Check whether [another consumer](key_conflicts) has leased a message with one of the same keys.

use std::collections::HashMap;
use std::time::Instant;

use inbox_core::store::Taken;
use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, PendingMessage, Result, Take};

use super::bounds::Bounds;
use super::key_conflicts::{self, BusyKeys};
use super::ordering::Queues;
use super::row::{Entry, ids};
use super::search::{Search, SearchResult};
use super::sql::queue::{IfLocked, Source};
use super::{PendingMessages, lease};
use crate::connection::script::{get, parse};
use crate::schema::fragments::MAX_IN_LIST;
use crate::transaction::{MySqlTx, retry_on_conflict};

/// How many payload sizes [`count_fitting`] reads in its first query. It sizes later queries from their average.
const INITIAL_SAMPLE_SIZE: usize = 8;

impl PendingMessages {
    pub(crate) async fn take(&self, group: &ConsumerGroup, take: &Take) -> Result<Taken> {
        self.release_unconfirmed(group).await?;
        let mut busy = BusyKeys::new();
        loop {
            let mut taken = self.commit_leases(group, take, &mut busy).await?;
            if taken.messages.is_empty() {
                return Ok(taken);
            }
            let keys = retry_on_conflict(|| self.resolve_key_conflicts(group, &taken.messages)).await;
            if keys.is_err() {
                // The leases are already committed. If they expired, their messages would count as interrupted.
                let _ = self.undo_leases(group, &taken.messages).await;
            }
            busy.extend(keys?);
            taken.messages.retain(|pending| !key_conflicts::is_busy(&busy, pending));
            if !taken.messages.is_empty() {
                return Ok(taken);
            }
        }
    }

    async fn undo_leases(&self, group: &ConsumerGroup, leased: &[PendingMessage]) -> Result<()> {
        let mut tx = self.sessions.begin_internal().await?;
        let undo = |pending: &PendingMessage| self.sql.undo_lease(group, &pending.message.lease(), pending.state);
        tx.script(leased.iter().map(undo).collect()).await?;
        tx.commit().await
    }

    /// Finds due messages, leases them and commits. If nothing is due, this takes one round trip besides the begin and
    /// the commit.
    async fn commit_leases(&self, group: &ConsumerGroup, take: &Take, busy: &mut BusyKeys) -> Result<Taken> {
        let sources = Source::all(take);
        let mut search = None;
        loop {
            let (mut tx, due, has_named_lanes) = self.begin_with_due(group, &sources).await?;
            let begin_search = || Search::within(&sources, self.bounds_tracker.bounds(group, Instant::now()).as_ref());
            let mut queues = Queues::new(&mut tx, &self.sql, group);
            let found = search
                .get_or_insert_with(begin_search)
                .run(&mut queues, take, &due, busy)
                .await?;
            let messages = lease_found(&mut queues, take, &found, busy).await?;
            let is_idle = messages.is_empty();
            let needs_sweep = due.iter().any(|entry| entry.is_behind) && self.sweeps.is_due(group, is_idle);
            let has_unmarked = needs_sweep && self.sweeps.run(&mut tx, &self.sql, group).await?;
            self.commit_and_track(tx, group, &messages).await?;
            let taken = Taken {
                messages,
                has_named_lanes,
            };
            if !is_idle {
                return Ok(taken);
            }
            // Search again from the start in two cases. The sweep may have cleared stale `is_behind` marks that hid due
            // messages. Or we found messages but leased none, because other transactions were using their ordering
            // keys; the next search skips those keys.
            if has_unmarked || !found.chosen.is_empty() {
                search = None;
            } else if !found.has_many_followers() {
                return Ok(taken);
            }
        }
    }

    /// Begins a transaction. Returns the first due message of each source, one that is marked as queued behind another
    /// message (`is_behind`), and whether a named lane has waiting messages.
    async fn begin_with_due(
        &self,
        group: &ConsumerGroup,
        sources: &[Source<'_>],
    ) -> Result<(MySqlTx, Vec<Entry>, bool)> {
        let requested_at = Instant::now();
        let mut tx = self.sessions.begin_internal().await?;
        let began = Instant::now();
        let bounds = self.bounds_tracker.bounds(group, began);
        let rows = tx.script(self.sql.any_due(group, sources, bounds.as_ref())).await?.rows;
        let due: Vec<Entry> = rows.iter().skip(1).map(Entry::read).collect::<Result<_>>()?;
        let now = rows.first().map(|row| get(row, 0)).transpose()?;
        let has_named_lanes = rows.first().map(|row| parse(row, 1)).transpose()?.unwrap_or(true);
        let found = Bounds::after(sources, &due, now.unwrap_or_default(), has_named_lanes);
        if bounds.is_some() {
            self.bounds_tracker.advance(group, found);
        } else {
            let delay = began.elapsed().saturating_sub(began - requested_at);
            self.bounds_tracker.restart(group, found, delay, Instant::now());
        }
        Ok((tx, due, has_named_lanes))
    }
}

/// Leases as many of `found.chosen` as fit in the byte limit. Also sets `is_behind` on `found.followers`, so that later
/// searches skip them.
///
/// For each key, we must also lock the waiting message that will be first afterwards, to clear its `is_behind`. If that
/// fails, we lease nothing for the key and add it to `busy`.
async fn lease_found(
    queues: &mut Queues<'_>,
    take: &Take,
    found: &SearchResult,
    busy: &mut BusyKeys,
) -> Result<Vec<PendingMessage>> {
    let mut chosen = found.chosen.clone();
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
