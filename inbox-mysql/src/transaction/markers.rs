//! Marker rows that detect a handler committing the store's transaction early.
//!
//! The store deletes the markers just before its own commit, so they persist only if a handler committed first. They
//! then show what happened, even if the process dies immediately afterwards. There are two kinds:
//!
//! - Each claim also inserts a *witness*: a record in the internal consumer group that lists the claimed messages. A
//!   witness proves that this particular transaction committed. A message's own record does not, because another
//!   consumer may have written it after a rollback. Later claims read the list (see [`super::unfinished`]).
//! - *Settling* a pending message normally deletes its row before the handler runs. Here the row becomes a dead letter
//!   instead, because no broker would redeliver the message after an early commit.

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Key, Lease};

use super::begin::Database;
use super::sql::{WitnessList, witness_id};
use crate::schema::fragments::ReadLock;

/// Reads the number of transactions and statements that the server has rolled back on this connection.
pub(crate) const ROLLBACKS: &str = "SHOW SESSION STATUS LIKE 'Handler_rollback'";

/// Tracks the marker rows that one transaction has written and must delete before it commits.
pub(crate) struct EarlyCommitMarkers {
    transaction: Uuid,
    witnesses: Vec<Uuid>,
    /// The pending messages that this transaction has turned into temporary dead letters, with their fencing tokens.
    dead_letters: Vec<(Key, i64)>,
    /// The connection's rollback count ([`ROLLBACKS`]) before the handlers ran. Read only for batches, because the
    /// query is slow.
    pub(crate) rollbacks: Option<u64>,
}

impl EarlyCommitMarkers {
    pub(crate) const fn new(transaction: Uuid) -> Self {
        Self {
            transaction,
            witnesses: Vec::new(),
            dead_letters: Vec::new(),
            rollbacks: None,
        }
    }

    /// Returns the statement that inserts the next witness row. Call [`add_witness`](Self::add_witness) if the
    /// statement succeeds.
    pub(crate) fn next_witness(&self, database: &Database, group: &ConsumerGroup, claimed: &[Uuid]) -> String {
        let list = database.has_answers.then(|| WitnessList::encode(group, claimed));
        database.witnesses.insert(self.next_id(), list.as_deref())
    }

    pub(crate) fn add_witness(&mut self) {
        self.witnesses.push(self.next_id());
    }

    fn next_id(&self) -> Uuid {
        witness_id(self.transaction, self.witnesses.len())
    }

    pub(crate) fn witnesses(&self) -> &[Uuid] {
        &self.witnesses
    }

    /// Returns a query for the first witness row, which exists only if the first claim was not rolled back. Returns
    /// `None` if nothing was claimed.
    pub(crate) fn proof(&self, database: &Database) -> Option<String> {
        Some(database.witnesses.find(*self.witnesses.first()?, ReadLock::None))
    }

    pub(crate) fn add_dead_letters(&mut self, group: &ConsumerGroup, leases: &[Lease]) {
        let with_token = |lease: &Lease| (Key::new(group.clone(), lease.id), lease.token);
        self.dead_letters.extend(leases.iter().map(with_token));
    }

    /// Returns whether this transaction has settled (completed) the pending message, so that its row is only a
    /// temporary marker.
    pub(crate) fn has_settled(&self, key: &Key) -> bool {
        self.dead_letters.iter().any(|(settled, _)| settled == key)
    }

    /// Stops treating a message's row as a marker. The transaction has stored the message as pending again, so the
    /// commit must not delete the row.
    pub(crate) fn keep(&mut self, key: &Key) {
        self.dead_letters.retain(|(settled, _)| settled != key);
    }

    /// Returns the statements that delete all of this transaction's marker rows.
    pub(crate) fn erase(&self, database: &Database) -> Vec<String> {
        let witnesses = self.witnesses.iter().map(|id| database.witnesses.delete(*id));
        let delete = |(key, token): &(Key, i64)| database.witnesses.delete_dead_letter(key, *token);
        witnesses.chain(self.dead_letters.iter().map(delete)).collect()
    }
}
