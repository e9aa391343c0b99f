//! Marker rows that detect an *early commit*: a handler sending its own `COMMIT` in the store's transaction.
//!
//! The store writes the markers before the handler runs, and deletes them just before its own commit. A marker
//! therefore persists only if a handler committed first, and it does so even if the process dies right afterwards.
//! There are two kinds:
//!
//! - A *witness* is an extra row in the records table that lists the messages that the transaction claimed. If the
//!   witness exists, this particular transaction committed. A message's own record does not prove that, because another
//!   consumer may have written it after our rollback. Later claims read the list (see [`super::unfinished`]).
//! - A *temporary dead letter* marks a message that came from the pending table. If we deleted the message's row before
//!   its handler ran, an early commit would lose the message, because no broker redelivers it. We turn the row into a
//!   dead letter instead.

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Key, Lease};

use super::begin::Database;
use super::sql::{WitnessList, witness_id};
use crate::schema::fragments::ReadLock;

/// Reads the number of transactions and statements that the server has rolled back on this connection.
pub(crate) const ROLLBACKS: &str = "SHOW SESSION STATUS LIKE 'Handler_rollback'";

/// Tracks the marker rows that one transaction has written. The store deletes them just before it commits, so a marker
/// that persists shows that a handler sent its own `COMMIT` first.
pub(crate) struct EarlyCommitMarkers {
    transaction: Uuid,
    witnesses: Vec<Uuid>,
    /// The pending messages that this transaction is processing, with their fencing tokens. Their rows are set to
    /// `dead` until the store commits, so that a handler's own `COMMIT` leaves them as dead letters.
    dead_letters: Vec<(Key, i64)>,
    /// The connection's rollback count ([`ROLLBACKS`]) before the handlers ran. After a handler's own `COMMIT`, an
    /// unchanged count shows that no work was undone. We query it only for batches, because the query is slow.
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

    /// Returns the statement that inserts a witness: a row that lists the `claimed` messages, and persists only if a
    /// handler sends its own `COMMIT`. Call [`add_witness`](Self::add_witness) if the statement succeeds.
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

    /// Returns a query that finds a row only if the transaction's first claim was not rolled back. The row is the
    /// marker that was inserted with that claim. Returns `None` if nothing was claimed.
    pub(crate) fn proof(&self, database: &Database) -> Option<String> {
        Some(database.witnesses.find(*self.witnesses.first()?, ReadLock::None))
    }

    pub(crate) fn add_dead_letters(&mut self, group: &ConsumerGroup, leases: &[Lease]) {
        let with_token = |lease: &Lease| (Key::new(group.clone(), lease.id), lease.token);
        self.dead_letters.extend(leases.iter().map(with_token));
    }

    /// Returns whether this transaction has completed the pending message. The message's row then still exists, but
    /// only until the store deletes it at commit.
    pub(crate) fn has_settled(&self, key: &Key) -> bool {
        self.dead_letters.iter().any(|(settled, _)| settled == key)
    }

    /// Removes a message from the list of rows to delete at commit. Call this when the transaction stores a message
    /// that it had completed as pending again, because the row must then survive.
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
