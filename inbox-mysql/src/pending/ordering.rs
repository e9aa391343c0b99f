//! The *queue* of an ordering key: its waiting and running messages, in the order in which they were parked.
//!
//! A message may be *marked* with `is_behind`, so that the search for due messages does not read it. The order does not
//! depend on the marks, because each message is compared with its queue before it is taken. A missing mark is set then.
//! But a mark on the first message would stop its key. So each marked message has a *guard*: an earlier message of its
//! queue that is **waiting**.
//!
//! # Why no mark is left without a guard
//!
//! 1. A transaction marks a message only while it has locked a guard for it, or has inserted one in the same call.
//! 2. A transaction that ends a wait, by taking, discarding or replacing a message, first locks that message. **Then** it
//!    reads the first waiting message that remains, locks it, and unmarks it.
//! 3. A message that starts to wait again is unmarked.
//!
//! By 1, nobody can end a guard's wait before the marks behind it are committed. By 2, whoever ends it reads afterwards,
//! so it sees these messages. The one that it locks is either the marked message, or its new guard, for which the same
//! holds. Each step is part of one transaction, so a crash undoes all or nothing.
//!
//! Step 2 needs a fresh read, and runs only in the store's transactions, at READ COMMITTED. A caller's transaction only
//! inserts, and marks nothing behind a message of others. So neither its snapshot at REPEATABLE READ nor the time of its
//! commit matters, and it holds no lock that a take needs. A handler's transaction deletes a running message, which is no
//! guard, so it locks no other one.
//!
//! The nodes of Galera do not see each other's locks, but only one of two transactions that write a row commits. So there,
//! a locked guard is also written. Older programs do not keep these rules; a [sweep](super::sweep) cleans up after them.

use std::collections::{BTreeMap, HashMap, HashSet};

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Result};

use super::row::{Entry, ids};
use super::sql::Statements;
use super::sql::queue::IfLocked;
use crate::connection::server::Replication;
use crate::schema::fragments::{MAX_IN_LIST, for_ids};
use crate::transaction::MySqlTx;

/// One message for each of some ordering keys.
pub(super) type ByKey = HashMap<Vec<u8>, Entry>;

/// The queues of a group, as one transaction of the store sees them.
pub(super) struct Queues<'t> {
    pub(super) tx: &'t mut MySqlTx,
    pub(super) sql: &'t Statements,
    pub(super) group: &'t ConsumerGroup,
}

/// The first waiting messages of some keys. A key without a waiting message is in neither field.
pub(super) struct Predecessors {
    /// Those that this transaction has locked.
    locked: ByKey,
    /// The keys of those that another transaction has locked or changed.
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

    /// Like [`heads`](Self::heads), but faster if all queues are empty.
    pub(super) async fn heads_if_any(&mut self, keys: &[&[u8]]) -> Result<ByKey> {
        let any = keys
            .chunks(MAX_IN_LIST)
            .map(|keys| self.sql.of_any_key(self.group, keys));
        if self.tx.script(any.collect()).await?.rows.is_empty() {
            return Ok(ByKey::new());
        }
        self.heads(keys).await
    }

    /// Locks those messages that have no holder, and still have the state and the position with which they were read.
    /// Returns them as they are now, in the same order.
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
            ((now.state, now.cursor.position) == (read.state, read.cursor.position)).then_some(now)
        });
        Ok(unchanged.collect())
    }

    /// Locks and unmarks the first waiting message of `keys`, and the one that remains after the `leaving` messages, which
    /// the caller has locked. For a key that is [missed](Guards::missed), the caller must not end a wait.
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
        let leaving: HashSet<Uuid> = leaving.iter().map(|entry| entry.id).collect();
        first.retain(|entry| !leaving.contains(&entry.id));
        first.dedup_by(|next, previous| next.ordering_key == previous.ordering_key);

        let locked = by_key(self.lock(&first.iter().collect::<Vec<_>>(), if_locked).await?);
        let mut unmarked = ids(locked.values().filter(|predecessor| predecessor.is_behind));
        if self.tx.session.features.replication == Replication::Galera {
            unmarked = ids(locked.values());
            self.set_behind(&unmarked, true).await?;
        }
        self.set_behind(&unmarked, false).await?;
        let keys = first.into_iter().filter_map(|entry| entry.ordering_key);
        let missed = keys.filter(|key| !locked.contains_key(key)).collect();
        Ok(Predecessors { locked, missed })
    }

    /// Unmarks the first waiting message of keys from whose queues the transaction has removed a message.
    pub(super) async fn unmark_next(&mut self, mut keys: HashSet<Vec<u8>>) -> Result<()> {
        while !keys.is_empty() {
            let remaining: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
            keys = self.lock_predecessors(&remaining, &[], IfLocked::Wait).await?.missed;
        }
        Ok(())
    }

    /// Marks those waiting messages that are behind a guard, unless another transaction has locked them.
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
