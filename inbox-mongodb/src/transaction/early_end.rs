//! Notices that a handler has committed or aborted the session's transaction.

use inbox_core::{EarlyEnd, Error, ErrorKind, Key, Result};
use mongodb::Collection;
use mongodb::bson::Document;
use mongodb::options::ReadConcern;

use crate::MongoTx;
use crate::error::During;
use crate::record::{self, Stamp, StoredRecord};
use crate::session::is_in_transaction;
use crate::tx::Usage;

const ACTION: &str = "check that the handler has not ended the transaction";

/// The first record that a transaction has written. While that is open, only it can see its stamp there.
pub(crate) struct Witness {
    pub(crate) records: Collection<Document>,
    pub(crate) key: Key,
}

impl Witness {
    fn filter(&self, stamp: Stamp) -> Document {
        let mut filter = record::one(&self.key);
        filter.insert("by", stamp.0);
        filter
    }

    async fn is_committed(&self, stamp: Stamp, concern: ReadConcern) -> Result<bool> {
        let find = self.records.find_one(self.filter(stamp));
        let found = find.projection(StoredRecord::fields()).read_concern(concern).await;
        Ok(found.during(ACTION)?.is_some())
    }

    /// Returns what is stored of a transaction that has ended, if that is certain.
    async fn remains(&self, stamp: Stamp) -> Result<Option<EarlyEnd>> {
        // "Partly", because nobody knows what has become of the handler's later writes.
        if !self.is_committed(stamp, ReadConcern::local()).await? {
            return Ok(Some(EarlyEnd::PartlyRolledBack));
        }
        let is_durable = self.is_committed(stamp, ReadConcern::majority()).await?;
        Ok(is_durable.then_some(EarlyEnd::PartlyCommitted))
    }
}

pub(crate) fn has_ended() -> Error {
    let message = "the handler has committed or aborted the transaction, so some of its changes may be stored; remove \
                   its calls of `commit_transaction` and `abort_transaction`, and check its effects";
    Error::new(ErrorKind::TransactionEnded, message)
}

impl MongoTx {
    /// Fails if the session no longer has the transaction that the store has begun.
    pub(crate) async fn require_intact(&mut self) -> Result<()> {
        if self.usage != Usage::Lent || (is_in_transaction(self.session.get()).await && self.is_the_same().await) {
            return Ok(());
        }
        let error = has_ended().with_possible_effects();
        let Some(witness) = &self.witness else {
            return Err(error);
        };
        Err(match witness.remains(self.stamp).await {
            Ok(Some(end)) => error.with_early_end(end),
            Ok(None) => error,
            Err(unanswered) => error.with_source(unanswered),
        })
    }

    /// Returns `false` if the handler has begun another transaction. If that cannot be seen, the transaction has
    /// failed.
    async fn is_the_same(&mut self) -> bool {
        let Some(witness) = &self.witness else { return true };
        let inside = witness.records.find_one(witness.filter(self.stamp));
        let inside = inside.projection(StoredRecord::fields()).session(self.session.get());
        let outside = witness.is_committed(self.stamp, ReadConcern::local());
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
