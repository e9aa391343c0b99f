//! Maintains the *queue* of each ordering key: the key's waiting and running messages, in insertion order.
//!
//! A message that has to wait for an earlier one may be *marked* by setting `is_behind`, so that the search for due
//! messages skips it. A missing mark is harmless: every message is checked against its queue before it is dequeued, and
//! is marked then. But a mark on the first message of a queue would stall the key, because no search would find that
//! message. Every marked message must therefore have a *predecessor*: an earlier **waiting** message in the same queue.
//!
//! # Why every marked message has a predecessor
//!
//! 1. A transaction marks a message only while it holds the lock on a predecessor, or has inserted one in the same
//!    call.
//! 2. A transaction that moves a message out of `waiting` (by dequeuing, discarding or replacing it) first locks that
//!    message. **Then** it reads the first remaining waiting message, locks it, and unmarks it.
//! 3. A message that returns to `waiting` has no mark.
//!
//! For example, one transaction marks B while holding the lock on its predecessor A (rule 1). Another transaction wants
//! to dequeue A. It gets the lock on A only after the mark is committed, so it sees B when it reads the queue (rule 2).
//! If B is now the first waiting message, B is unmarked. Otherwise B still has a predecessor, and the same argument
//! applies when that one leaves. Each rule is applied within one transaction, so a crash cannot leave it half done.
//!
//! # Special cases
//!
//! - Rule 2 must see the latest commits, which the store's transactions do at READ COMMITTED. Only `replace` also
//!   applies the rule in an application's transaction. It reads the next message on a second connection, which cannot
//!   see that transaction's own messages. A periodic [sweep](super::sweep) clears the mark that this leaves behind.
//! - Old data can break the rules. The sweep clears its stale marks too.
//! - An enqueue in an application's transaction only inserts, and marks a message only if it also inserted the
//!   predecessor. It therefore does not matter what its snapshot shows or when it commits, and it holds no lock that a
//!   dequeue needs.
//! - A handler's transaction deletes a running message. That is never a predecessor, so the delete locks no other
//!   message.
//! - Galera nodes do not see each other's locks, but of two transactions that write the same row, only one commits. On
//!   Galera, we therefore also write each predecessor that we lock.

use std::collections::{BTreeMap, HashMap, HashSet};

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Result};

use super::row::{Entry, ids};
use super::sql::Statements;
use super::sql::queue::IfLocked;
use crate::connection::server::Replication;
use crate::schema::fragments::{MAX_IN_LIST, for_ids};
use crate::transaction::MySqlTx;

/// Maps an ordering key to one of its messages.
pub(super) type ByKey = HashMap<Vec<u8>, Entry>;

/// Operations on a group's ordering-key queues within one of the store's transactions.
pub(super) struct Queues<'t> {
    pub(super) tx: &'t mut MySqlTx,
    pub(super) sql: &'t Statements,
    pub(super) group: &'t ConsumerGroup,
}

/// The result of trying to lock the first waiting message of several ordering keys. A key with no waiting message
/// appears in neither field.
pub(super) struct Predecessors {
    /// The messages that this transaction has locked, by ordering key.
    locked: ByKey,
    /// The keys whose first waiting message was locked or changed by another transaction.
    pub(super) missed: HashSet<Vec<u8>>,
}

impl<'t> Queues<'t> {
    pub(super) const fn new(tx: &'t mut MySqlTx, sql: &'t Statements, group: &'t ConsumerGroup) -> Self {
        Self { tx, sql, group }
    }

    /// Reads the first message of each key's queue.
    pub(super) async fn heads(&mut self, keys: &[&[u8]]) -> Result<ByKey> {
        let keys: HashSet<&[u8]> = keys.iter().copied().collect();
        let queries = keys.iter().map(|key| self.sql.of_key(self.group, key, 0, 1));
        Ok(by_key(Entry::select(self.tx, queries.collect()).await?))
    }

    /// Like [`heads`](Self::heads), but first checks whether any key has a message, which is faster when all queues are
    /// empty.
    pub(super) async fn heads_if_any(&mut self, keys: &[&[u8]]) -> Result<ByKey> {
        let any = keys
            .chunks(MAX_IN_LIST)
            .map(|keys| self.sql.of_any_key(self.group, keys));
        if self.tx.script(any.collect()).await?.rows.is_empty() {
            return Ok(ByKey::new());
        }
        self.heads(keys).await
    }

    /// Locks the entries that are waiting or whose lease has expired. Returns those whose state, lane and position have
    /// not changed since they were read, with their current values and in the original order.
    pub(super) async fn lock(&mut self, entries: &[&Entry], if_locked: IfLocked) -> Result<Vec<Entry>> {
        let ids = ids(entries.iter().copied());
        let lock = |ids: &[Uuid]| self.sql.lock(self.group, ids, if_locked);
        let locks = match if_locked {
            IfLocked::Skip => for_ids(&ids, lock),
            IfLocked::Wait => ids.chunks(1).map(lock).collect(),
        };
        let locked = Entry::select(self.tx, locks).await?;
        let mut locked: HashMap<Uuid, Entry> = locked.into_iter().map(|entry| (entry.id, entry)).collect();
        let unchanged = entries.iter().filter_map(|read| {
            let now = locked.remove(&read.id)?;
            let is_same = now.state == read.state && now.lane == read.lane;
            (is_same && now.cursor.position == read.cursor.position).then_some(now)
        });
        Ok(unchanged.collect())
    }

    /// Locks the first waiting message of each ordering key, and clears its `is_behind` flag so that the search for due
    /// messages can find it.
    ///
    /// - `keys`: the ordering keys to do this for.
    /// - `leaving`: locked messages that the caller is about to dequeue. For each one that is waiting, its key is
    ///   handled too, as if the message were already gone.
    ///
    /// If the lock fails for a key, the key is reported as [missed](Predecessors::missed). The caller must then leave
    /// all of that key's messages waiting, or the key could stall.
    pub(super) async fn lock_predecessors(
        &mut self,
        keys: &[&[u8]],
        leaving: &[Entry],
        if_locked: IfLocked,
    ) -> Result<Predecessors> {
        let mut lengths: BTreeMap<&[u8], usize> = keys.iter().map(|key| (*key, 1)).collect();
        for key in leaving.iter().filter(|entry| entry.is_waiting()).filter_map(Entry::key) {
            *lengths.entry(key).or_insert(1) += 1;
        }
        let read = |(key, length)| self.sql.waiting_of_key(self.group, key, length);
        let mut first = Entry::select(self.tx, lengths.into_iter().map(read).collect()).await?;
        let left_lanes: HashMap<_, _> = leaving.iter().map(|entry| (entry.key(), &entry.lane)).collect();
        let leaving: HashSet<Uuid> = leaving.iter().map(|entry| entry.id).collect();
        first.retain(|entry| !leaving.contains(&entry.id));
        first.dedup_by(|next, previous| next.ordering_key == previous.ordering_key);

        let locked = by_key(self.lock(&first.iter().collect::<Vec<_>>(), if_locked).await?);
        let marked = locked.values().filter(|predecessor| predecessor.is_behind);
        let mut unmarked = ids(marked.clone());
        // Searches of another lane have skipped the marked message, so their bounds may have passed its due time.
        let raised = ids(marked.filter(|next| left_lanes.get(&next.key()).is_some_and(|lane| **lane != next.lane)));
        let raise = for_ids(&raised, |ids| self.sql.raise_due_time(self.group, ids));
        self.tx.script(raise).await?;
        if self.tx.session.features.replication == Replication::Galera {
            unmarked = ids(locked.values());
            self.set_behind(&unmarked, true).await?;
        }
        self.set_behind(&unmarked, false).await?;
        let keys = first.into_iter().filter_map(|entry| entry.ordering_key);
        let missed = keys.filter(|key| !locked.contains_key(key)).collect();
        Ok(Predecessors { locked, missed })
    }

    /// Clears `is_behind` on the first waiting message of each ordering key, so that the search for due messages can
    /// find it. Waits for locks if necessary. Call this after removing a message with one of these keys.
    pub(super) async fn unmark_next(&mut self, mut keys: HashSet<Vec<u8>>) -> Result<()> {
        while !keys.is_empty() {
            let remaining: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
            keys = self.lock_predecessors(&remaining, &[], IfLocked::Wait).await?.missed;
        }
        Ok(())
    }

    /// Sets `is_behind` on `followers`, so that the search for due messages skips them. A message gets the flag only if
    /// `predecessors` holds the lock on an earlier message with the same ordering key. Skips rows that another
    /// transaction has locked.
    pub(super) async fn mark(&mut self, followers: &[Entry], predecessors: &Predecessors) -> Result<()> {
        let has_predecessor = |entry: &&Entry| {
            let predecessor = entry.key().and_then(|key| predecessors.locked.get(key));
            predecessor.is_some_and(|predecessor| predecessor.cursor.position < entry.cursor.position)
        };
        let markable: Vec<&Entry> = followers.iter().filter(has_predecessor).collect();
        let locked = self.lock(&markable, IfLocked::Skip).await?;
        self.set_behind(&ids(&locked), true).await
    }

    async fn set_behind(&mut self, ids: &[Uuid], is_behind: bool) -> Result<()> {
        let updates = for_ids(ids, |ids| self.sql.set_behind(self.group, ids, is_behind));
        self.tx.script(updates).await.map(drop)
    }
}

fn by_key(entries: Vec<Entry>) -> ByKey {
    let keyed = |entry: Entry| Some((entry.ordering_key.clone()?, entry));
    entries.into_iter().filter_map(keyed).collect()
}
