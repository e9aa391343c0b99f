//! [`Traces`]: what a transaction writes only for the case that a handler commits it.
//!
//! The store erases the traces just before its own commit. So they are stored only if someone else has committed, and
//! then they tell what has happened, even if the process dies in the next moment.
//!
//! - Each claim comes with a *witness*: a record in the internal group that lists the claimed messages. It proves that
//!   this very transaction is committed. The record of a message does not: after a rollback, another consumer may have
//!   written it. Later claims read the list, see [`crate::unfinished`].
//! - A message that was taken from the store is kept as a dead letter, because no broker delivers it again.

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Key, Lease, PendingState};

use crate::sql::{List, Qualified, ReadLock, witness_id};

/// Shows how many transactions and statements the server has undone on this connection.
pub(crate) const ROLLBACKS: &str = "SHOW SESSION STATUS LIKE 'Handler_rollback'";

pub(crate) struct Traces {
    transaction: Uuid,
    witnesses: Vec<Uuid>,
    dead_letters: Vec<(ConsumerGroup, Lease)>,
    /// The value of [`ROLLBACKS`] before the handlers ran. Only a batch reads it, because that is slow.
    pub(crate) rollbacks: Option<u64>,
}

impl Traces {
    pub(crate) const fn new(transaction: Uuid) -> Self {
        Self {
            transaction,
            witnesses: Vec::new(),
            dead_letters: Vec::new(),
            rollbacks: None,
        }
    }

    /// Returns the statement that inserts the next witness. Call [`add_witness`](Self::add_witness) if it succeeds.
    pub(crate) fn next_witness(&self, sql: &Qualified, group: &ConsumerGroup, claimed: &[Uuid]) -> String {
        let list = sql.has_answers.then(|| List::encode(group, claimed));
        sql.records.witnesses.insert(self.next_id(), list.as_deref())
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
    pub(crate) fn proof(&self, sql: &Qualified) -> Option<String> {
        Some(sql.records.witnesses.find(*self.witnesses.first()?, ReadLock::None))
    }

    pub(crate) fn add_dead_letters(&mut self, group: &ConsumerGroup, leases: &[Lease]) {
        self.dead_letters
            .extend(leases.iter().map(|lease| (group.clone(), *lease)));
    }

    /// Returns whether the row of a message is only a trace, because the transaction has settled it.
    pub(crate) fn has_settled(&self, key: &Key) -> bool {
        let is_it = |(group, lease): &(ConsumerGroup, Lease)| (group, lease.id) == (key.group(), key.id());
        self.dead_letters.iter().any(is_it)
    }

    /// Notes that the transaction has parked a message again, so that its row must stay.
    pub(crate) fn keep(&mut self, group: &ConsumerGroup, id: Uuid) {
        self.dead_letters
            .retain(|(its_group, lease)| (its_group, lease.id.as_uuid()) != (group, id));
    }

    /// Returns the statements that erase the traces.
    pub(crate) fn erase(&self, sql: &Qualified) -> Vec<String> {
        let witnesses = self.witnesses.iter().map(|id| sql.records.witnesses.delete(*id));
        let dead_letters = self
            .dead_letters
            .iter()
            .map(|(group, lease)| sql.pending.settle(group, lease, PendingState::Dead));
        witnesses.chain(dead_letters).collect()
    }
}
