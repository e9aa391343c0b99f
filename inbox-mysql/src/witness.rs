//! [`Witness`], the proof that a handler has committed this very transaction.

use inbox_core::{ConsumerGroup, MessageId, Result};

use crate::random;
use crate::sql::{ReadLock, Records};

/// Shows how many transactions and statements the server has undone on this connection.
pub(crate) const ROLLBACKS: &str = "SHOW SESSION STATUS LIKE 'Handler_rollback'";

/// A record with a random id, which a transaction inserts with its first claim, and deletes just before its commit. So
/// it is stored only if someone else has committed the transaction.
///
/// The record of a message proves nothing: after a rollback, another consumer may have written it.
#[derive(Clone, Copy)]
pub(crate) struct Witness {
    id: MessageId,
    /// The value of [`ROLLBACKS`] before the handlers ran. Only a batch reads it, because that is slow.
    pub(crate) rollbacks: Option<u64>,
}

impl Witness {
    pub(crate) fn new() -> Result<Self> {
        Ok(Self {
            id: MessageId::from_uuid(random::uuid())?,
            rollbacks: None,
        })
    }

    pub(crate) fn insert(self, sql: &Records) -> String {
        sql.claim_at_begin(&ConsumerGroup::internal(), self.id.into())
    }

    pub(crate) fn find(self, sql: &Records) -> String {
        sql.find(&ConsumerGroup::internal(), self.id.as_uuid(), ReadLock::None)
    }

    pub(crate) fn delete(self, sql: &Records) -> String {
        sql.delete_internal(self.id.as_uuid())
    }
}
