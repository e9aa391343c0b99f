//! [`EarlyCommitMarkers`]: what a transaction writes only for the case that a handler commits it.
//!
//! The store erases the traces just before its own commit. So they are stored only if someone else has committed, and
//! then they tell what has happened, even if the process dies in the next moment.
//!
//! - Each claim comes with a *witness*: a record in the internal group that lists the claimed messages. It proves that
//!   this very transaction is committed. The record of a message does not: after a rollback, another consumer may have
//!   written it. Later claims read the list, see [`super::unfinished`].
//! - A message that was taken from the store is kept as a dead letter, because no broker delivers it again.

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Key, Lease};

use super::begin::Database;
use super::sql::{WitnessList, witness_id};
use crate::schema::fragments::ReadLock;

/// Shows how many transactions and statements the server has undone on this connection.
pub(crate) const ROLLBACKS: &str = "SHOW SESSION STATUS LIKE 'Handler_rollback'";

pub(crate) struct EarlyCommitMarkers {
    transaction: Uuid,
    witnesses: Vec<Uuid>,
    /// The settled messages, with their tokens.
    dead_letters: Vec<(Key, i64)>,
    /// The value of [`ROLLBACKS`] before the handlers ran. Only a batch reads it, because that is slow.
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

    /// Returns the statement that inserts the next witness. Call [`add_witness`](Self::add_witness) if it succeeds.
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

    /// Returns a query that finds a row if the first claim is stored. Returns `None` if nothing was claimed.
    pub(crate) fn proof(&self, database: &Database) -> Option<String> {
        Some(database.witnesses.find(*self.witnesses.first()?, ReadLock::None))
    }

    pub(crate) fn add_dead_letters(&mut self, group: &ConsumerGroup, leases: &[Lease]) {
        let with_token = |lease: &Lease| (Key::new(group.clone(), lease.id), lease.token);
        self.dead_letters.extend(leases.iter().map(with_token));
    }

    /// Returns whether the row of a message is only a trace, because the transaction has settled it.
    pub(crate) fn has_settled(&self, key: &Key) -> bool {
        self.dead_letters.iter().any(|(settled, _)| settled == key)
    }

    /// Notes that the transaction has parked a message again, so that its row must stay.
    pub(crate) fn keep(&mut self, key: &Key) {
        self.dead_letters.retain(|(settled, _)| settled != key);
    }

    /// Returns the statements that erase the traces.
    pub(crate) fn erase(&self, database: &Database) -> Vec<String> {
        let witnesses = self.witnesses.iter().map(|id| database.witnesses.delete(*id));
        let delete = |(key, token): &(Key, i64)| database.witnesses.delete_dead_letter(key, *token);
        witnesses.chain(self.dead_letters.iter().map(delete)).collect()
    }
}
