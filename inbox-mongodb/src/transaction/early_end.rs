//! Detects that a handler has committed or aborted the store's transaction through the session.

use inbox_core::{EarlyEnd, Error, ErrorKind, Key, Result};
use mongodb::bson::{Document, doc};
use mongodb::error::ErrorKind as Cause;
use mongodb::options::ReadConcern;
use mongodb::{ClientSession, Collection};

use super::{MongoTx, Usage};
use crate::error::During;
use crate::schema::record::{self, Stamp, StoredRecord};

const ACTION: &str = "check that the handler has not ended the transaction";

/// The first record that a transaction wrote, which we read back to detect that a handler has ended the transaction.
///
/// The record holds the transaction's random id, its *stamp*. If the stamp is visible outside the transaction, the
/// handler has committed. If the stamp is not even visible through the session, the handler has aborted.
pub(crate) struct Sentinel {
    records: Collection<Document>,
    /// Matches the record only if it has the transaction's stamp.
    filter: Document,
}

impl Sentinel {
    pub(super) fn new(records: &Collection<Document>, key: &Key, stamp: Stamp) -> Self {
        let records = records.clone();
        let mut filter = record::id_filter(key);
        filter.insert("by", stamp.0);
        Self { records, filter }
    }

    async fn is_committed(&self, concern: ReadConcern) -> Result<bool> {
        let find = self.records.find_one(self.filter.clone());
        let found = find.projection(StoredRecord::fields()).read_concern(concern).await;
        Ok(found.during(ACTION)?.is_some())
    }

    /// Returns whether the ended transaction was committed or rolled back, or `None` if it is committed on the primary
    /// but not yet on a majority.
    async fn outcome(&self) -> Result<Option<EarlyEnd>> {
        // We return the `Partly` variants because the handler may have written more after ending the transaction, and
        // we cannot tell whether those writes were stored.
        if !self.is_committed(ReadConcern::local()).await? {
            return Ok(Some(EarlyEnd::PartlyRolledBack));
        }
        let is_durable = self.is_committed(ReadConcern::majority()).await?;
        Ok(is_durable.then_some(EarlyEnd::PartlyCommitted))
    }
}

pub(crate) fn ended_by_handler() -> Error {
    let message = "the handler has committed or aborted the transaction, so some of its changes may be stored; remove \
                   its calls of `commit_transaction` and `abort_transaction`, and check its effects";
    Error::new(ErrorKind::TransactionEnded, message)
}

impl MongoTx {
    /// Fails if the handler has committed or aborted the transaction that the store began.
    pub(crate) async fn require_intact(&mut self) -> Result<()> {
        if self.usage != Usage::SessionExposed
            || (is_in_transaction(self.session.get()).await && self.is_same_transaction().await)
        {
            return Ok(());
        }
        let error = ended_by_handler().with_possible_effects();
        let Some(sentinel) = &self.markers.sentinel else {
            return Err(error);
        };
        Err(match sentinel.outcome().await {
            Ok(Some(end)) => error.with_early_end(end).with_traces(),
            Ok(None) => error,
            Err(lookup_error) => error.with_source(lookup_error),
        })
    }

    /// Returns `false` if the handler ended our transaction and started another one on the same session. If the check
    /// itself fails, marks the transaction as failed and returns `true`.
    async fn is_same_transaction(&mut self) -> bool {
        let Some(sentinel) = &self.markers.sentinel else {
            return true;
        };
        let inside = sentinel.records.find_one(sentinel.filter.clone());
        let inside = inside.projection(StoredRecord::fields()).session(self.session.get());
        let outside = sentinel.is_committed(ReadConcern::local());
        let (inside, is_committed) = futures_util::future::join(inside.into_future(), outside).await;
        match (inside.during("continue the transaction"), is_committed) {
            (Ok(None), _) | (_, Ok(true)) => false,
            (Ok(Some(_)), Ok(false)) => true,
            (Err(error), _) | (_, Err(error)) => {
                self.failure.get_or_insert(error);
                true
            }
        }
    }
}

/// Returns whether the session has an open transaction. Needs no round trip if it does.
///
/// The driver has no API for this. However, every driver must reject a command with a read concern inside a
/// transaction, so we try such a command and check for that client-side error.
pub(crate) async fn is_in_transaction(session: &mut ClientSession) -> bool {
    let admin = session.client().database("admin");
    let ping = admin.run_command(doc! { "ping": 1, "readConcern": {} });
    let response = ping.session(session).await;
    response.is_err_and(|error| matches!(*error.kind, Cause::InvalidArgument { .. }))
}
