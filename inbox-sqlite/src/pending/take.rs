//! Dequeues ("takes") due messages by leasing them, without scanning messages that are blocked by their ordering key.

use std::collections::HashMap;

use inbox_core::{ConsumerGroup, PendingMessage, PendingState, Take};
use rusqlite::{Connection, Result, Row, params};

use super::row::{millis, new_token, read_state, read_with_content};
use super::{Messages, sql};
use crate::connection::{execute, query};

/// A message that can be dequeued now.
///
/// The message is due. If it has an ordering key, it is also first in that key's queue, and no other message with the
/// key has an unexpired lease.
struct Head {
    position: i64,
    state: PendingState,
    ordering_key: Option<String>,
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

impl Messages<'_> {
    pub(crate) fn is_due(self) -> Result<bool> {
        let mut is_due = self.connection.prepare_cached(&self.sql.take.is_due)?;
        is_due.exists([self.group.as_str()])
    }

    pub(crate) fn take(self, take: Take) -> Result<Vec<PendingMessage>> {
        let dequeuer = Dequeuer {
            sql: &self.sql.take,
            tx: self.connection,
            group: self.group,
            take,
            taken: Vec::new(),
            bytes: 0,
        };
        dequeuer.run()
    }
}

/// The state of a single dequeue, which runs in a transaction that holds the write lock.
struct Dequeuer<'a> {
    sql: &'a sql::Take,
    tx: &'a Connection,
    group: &'a ConsumerGroup,
    take: Take,
    taken: Vec<PendingMessage>,
    /// The total payload size of `taken`, in bytes.
    bytes: usize,
}

impl Dequeuer<'_> {
    fn run(mut self) -> Result<Vec<PendingMessage>> {
        let leases = self.leases_by_key()?;
        let wanted = if self.take.isolates_interrupted {
            self.capacity().min(1)
        } else {
            self.capacity()
        };
        let mut heads = self.due_heads(PendingState::Running, wanted, &leases)?;
        if self.take.isolates_interrupted && !heads.is_empty() {
            self.take.limit = 1;
        }
        heads.extend(self.due_heads(PendingState::Waiting, self.capacity() - heads.len(), &leases)?);

        for head in &heads {
            if self.capacity() == 0 {
                break;
            }
            for expired in &head.expired_leases {
                execute(self.tx, &self.sql.revoke, [expired])?;
            }
            self.lease(head.position, head.state)?;
        }
        // We have leased the first message of each ordering key. Only now fill the rest of the batch with the messages
        // queued behind them. This order favors distinct keys, which can be processed in parallel.
        for head in &heads {
            for (position, state) in self.due_followers(head)? {
                if self.capacity() > 0 {
                    self.lease(position, state)?;
                }
            }
        }
        Ok(self.taken)
    }

    /// Returns how many more messages this dequeue may lease, or 0 once it has reached its byte limit.
    fn capacity(&self) -> usize {
        if self.bytes < self.take.bytes {
            self.take.limit as usize - self.taken.len()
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

    /// Returns up to `limit` due messages in `state` that have no ordering key or are first in their key's queue.
    ///
    /// Skips a message if another message with the same key has an unexpired lease. That happens when an operator
    /// retries a dead letter: the retried message returns to the front of the queue, while later ones are running.
    fn due_heads(&self, state: PendingState, limit: usize, leases: &HashMap<String, Vec<Leased>>) -> Result<Vec<Head>> {
        let mut statement = self.tx.prepare_cached(&self.sql.due_heads)?;
        let mut rows = statement.query([self.group.as_str(), state.as_str()])?;
        let mut heads = Vec::new();
        while heads.len() < limit {
            let Some(row) = rows.next()? else { break };
            let (position, ordering_key): (i64, Option<String>) = row.try_into()?;
            let of_key = ordering_key.as_ref().and_then(|key| leases.get(key));
            let others = of_key.into_iter().flatten().filter(|other| other.position != position);
            if !others.clone().any(|other| other.is_active) {
                heads.push(Head {
                    position,
                    state,
                    ordering_key,
                    expired_leases: others.map(|other| other.position).collect(),
                });
            }
        }
        Ok(heads)
    }

    /// Returns the position and state of the messages that follow `head` in its ordering key's queue. Stops at the
    /// first message that is not due.
    fn due_followers(&self, head: &Head) -> Result<Vec<(i64, PendingState)>> {
        let limit = self.capacity().min(self.take.per_key.saturating_sub(1) as usize);
        let mut followers = Vec::new();
        if limit == 0 || head.ordering_key.is_none() {
            return Ok(followers);
        }
        let mut statement = self.tx.prepare_cached(&self.sql.followers)?;
        let params = params![self.group.as_str(), head.ordering_key, head.position];
        let read = |row: &Row<'_>| Ok((row.get("position")?, read_state(row)?, row.get("is_due")?));
        for row in statement.query_map(params, read)?.take(limit) {
            let (position, state, is_due): (i64, PendingState, bool) = row?;
            if !is_due || (self.take.isolates_interrupted && state == PendingState::Running) {
                break;
            }
            followers.push((position, state));
        }
        Ok(followers)
    }
}
