//! Dequeues ("takes") due messages by leasing them, without scanning messages that are blocked by their ordering key.

use std::collections::HashMap;

use inbox_core::{ConsumerGroup, PendingMessage, PendingState, Take};
use rusqlite::{Connection, Result, Row, params};

use super::row::{millis, new_token, read_with_content};
use super::{Messages, sql};
use crate::connection::{execute, query};

/// A message that can be dequeued now.
///
/// The message is due. If it has an ordering key, it is also first in that key's queue, and no other message with the
/// key has an unexpired lease.
struct Head {
    position: i64,
    /// The positions of other messages with this ordering key whose leases have expired. An expired lease still lets
    /// its holder commit, so we revoke these leases before we dequeue this message.
    expired_leases: Vec<i64>,
}

/// A message that is leased to a consumer. The lease may have expired, but its fencing token is still accepted.
struct Leased {
    position: i64,
    /// `false` if the lease has expired.
    is_active: bool,
}

/// A part of the queue that a dequeue takes messages from: the interrupted messages, or a lane's waiting messages.
#[derive(Clone, Copy)]
struct Source<'t> {
    state: PendingState,
    /// The lane in the heads table, which lists all running messages under the default lane.
    lane: &'t str,
    quota: u32,
}

/// Returns the sources of a dequeue, in order of preference.
fn sources(take: &Take) -> impl Iterator<Item = Source<'_>> {
    let interrupted = Source {
        state: PendingState::Running,
        lane: "",
        quota: u32::MAX,
    };
    let lanes = take.lanes.iter().filter(|lane| lane.quota > 0).map(|lane| Source {
        state: PendingState::Waiting,
        lane: &lane.lane,
        quota: lane.quota,
    });
    std::iter::once(interrupted).chain(lanes)
}

impl Messages<'_> {
    /// Returns whether `take` may find a message. Needs no write lock.
    pub(crate) fn is_due(self, take: &Take) -> Result<bool> {
        let mut due_heads = self.connection.prepare_cached(&self.sql.take.due_heads)?;
        for source in sources(take) {
            if due_heads.exists([self.group.as_str(), source.state.as_str(), source.lane])? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub(crate) fn take(self, take: &Take) -> Result<Vec<PendingMessage>> {
        let mut dequeuer = Dequeuer {
            sql: &self.sql.take,
            tx: self.connection,
            group: self.group,
            take,
            taken: Vec::new(),
            bytes: 0,
            limit: 0,
        };
        let leases = dequeuer.leases_by_key()?;
        for source in sources(take) {
            dequeuer.take_from(source, &leases)?;
        }
        Ok(dequeuer.taken)
    }

    /// Lists named lanes in descending order, with one index lookup each.
    pub(crate) fn lanes(self, before: Option<&str>, limit: u32) -> Result<Vec<String>> {
        let (sql, group) = (&self.sql.take, self.group.as_str());
        let mut lanes: Vec<String> = Vec::new();
        while lanes.len() < limit as usize {
            let mut next = match lanes.last().map(String::as_str).or(before) {
                Some(before) => query(self.connection, &sql.previous_lane, [group, before], |row| row.get(0))?,
                None => query(self.connection, &sql.last_lane, [group], |row| row.get(0))?,
            };
            let Some(lane) = next.pop() else { break };
            lanes.push(lane);
        }
        Ok(lanes)
    }
}

/// The state of a single dequeue, which runs in a transaction that holds the write lock.
struct Dequeuer<'a> {
    sql: &'a sql::Take,
    tx: &'a Connection,
    group: &'a ConsumerGroup,
    take: &'a Take,
    taken: Vec<PendingMessage>,
    /// The total payload size of `taken`, in bytes.
    bytes: usize,
    /// The length that `taken` may reach with the current source.
    limit: usize,
}

impl Dequeuer<'_> {
    fn take_from(&mut self, source: Source<'_>, leases: &HashMap<String, Vec<Leased>>) -> Result<()> {
        let start = self.taken.len();
        self.limit = start
            .saturating_add(source.quota as usize)
            .min(self.take.limit as usize);
        let heads = self.due_heads(source, leases)?;
        for head in &heads {
            if self.capacity() == 0 {
                break;
            }
            for expired in &head.expired_leases {
                execute(self.tx, &self.sql.revoke, [expired])?;
            }
            self.lease(head.position, source.state)?;
        }
        // We have leased the first message of each ordering key. Only now fill the rest of the quota with the messages
        // queued behind them. This order favors distinct keys, which can be processed in parallel.
        for (head, index) in heads.iter().zip(start..self.taken.len()) {
            for follower in self.due_followers(head.position, &self.taken[index])? {
                if self.capacity() > 0 {
                    self.lease(follower, source.state)?;
                }
            }
        }
        Ok(())
    }

    /// Returns how many more messages the current source may add, or 0 once the dequeue has reached its byte limit.
    fn capacity(&self) -> usize {
        if self.bytes < self.take.bytes {
            self.limit - self.taken.len()
        } else {
            0
        }
    }

    /// Leases a message and adds it to `taken`, with the `state` that it had before the lease.
    fn lease(&mut self, position: i64, state: PendingState) -> Result<()> {
        let params = (position, new_token(), millis(self.take.lease));
        let read = |row: &Row<'_>| read_with_content(row, self.group);
        for mut pending in query(self.tx, &self.sql.lease, params, read)? {
            pending.state = state;
            self.bytes += pending.message.payload.len();
            self.taken.push(pending);
        }
        Ok(())
    }

    fn leases_by_key(&self) -> Result<HashMap<String, Vec<Leased>>> {
        let mut leases: HashMap<_, Vec<_>> = HashMap::new();
        let read = |row: &Row<'_>| row.try_into();
        for (key, position, is_active) in query(self.tx, &self.sql.leases, [self.group.as_str()], read)? {
            leases.entry(key).or_default().push(Leased { position, is_active });
        }
        Ok(leases)
    }

    /// Returns as many due messages of `source` as fit, which have no ordering key or are first in their key's queue.
    ///
    /// Skips a message if another message with the same key has an unexpired lease. That happens when an operator
    /// retries a dead letter: the retried message returns to the front of the queue, while later ones are running.
    fn due_heads(&self, source: Source<'_>, leases: &HashMap<String, Vec<Leased>>) -> Result<Vec<Head>> {
        let mut statement = self.tx.prepare_cached(&self.sql.due_heads)?;
        let mut rows = statement.query([self.group.as_str(), source.state.as_str(), source.lane])?;
        let mut heads = Vec::new();
        while heads.len() < self.capacity() {
            let Some(row) = rows.next()? else { break };
            let (position, ordering_key): (i64, Option<String>) = row.try_into()?;
            let of_key = ordering_key.as_ref().and_then(|key| leases.get(key));
            let others = of_key.into_iter().flatten().filter(|other| other.position != position);
            if !others.clone().any(|other| other.is_active) {
                heads.push(Head {
                    position,
                    expired_leases: others.map(|other| other.position).collect(),
                });
            }
        }
        Ok(heads)
    }

    /// Returns the positions of the messages that follow `head`, which is at `position`, in its ordering key's queue.
    /// Stops at the first message that is not due, or is in another lane or state.
    fn due_followers(&self, position: i64, head: &PendingMessage) -> Result<Vec<i64>> {
        let limit = self.capacity().min(self.take.per_key.saturating_sub(1) as usize);
        let mut followers = Vec::new();
        if limit == 0 || head.ordering_key.is_none() {
            return Ok(followers);
        }
        let mut statement = self.tx.prepare_cached(&self.sql.followers)?;
        let (group, state) = (self.group.as_str(), head.state.as_str());
        let params = params![group, head.ordering_key, position, state, head.lane];
        for row in statement.query_map(params, |row| row.try_into())?.take(limit) {
            let (position, can_follow): (i64, bool) = row?;
            if !can_follow {
                break;
            }
            followers.push(position);
        }
        Ok(followers)
    }
}
