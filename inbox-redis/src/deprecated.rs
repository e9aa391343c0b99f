//! Deprecated APIs, kept as thin wrappers for backward compatibility.

#![allow(deprecated, reason = "these items use each other")]

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::{Claim, ConsumerGroup, Delivery, ErrorKind, Inbox, Result, Transactions};
use redis::aio::MultiplexedConnection;

use crate::builder::Builder;
use crate::connection::Connection;
use crate::store::RedisInbox;
use crate::transaction::RedisTx;

impl Builder {
    /// Puts a hash tag before the prefix, which becomes `{TAG}:PREFIX`.
    #[deprecated(note = "use `prefix(\"{TAG}:inbox\")`")]
    pub fn tag(mut self, tag: impl Into<String>) -> Self {
        self.tag = Some(tag.into());
        self
    }

    /// Sets the maximum number of open transactions.
    #[deprecated(note = "use `max_transactions`")]
    pub const fn pool_size(self, size: NonZeroUsize) -> Self {
        self.max_transactions(size)
    }

    /// Sets how long to wait for another transaction to free its connection.
    #[deprecated(note = "use `timeout`")]
    pub const fn pool_timeout(mut self, timeout: Duration) -> Self {
        self.permit_timeout = timeout;
        self
    }

    /// Sets how long to wait for a reply or for a new connection.
    #[deprecated(note = "use `timeout`")]
    pub const fn response_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }
}

impl RedisInbox {
    /// Begins a transaction on your own connection.
    ///
    /// Do not use the connection or its clones for anything else until the transaction has been committed or rolled
    /// back, because any `EXEC` on the connection cancels all its watches.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Schema`] if the data is too new, and driver errors.
    #[deprecated(note = "use `Transactions::begin`")]
    pub async fn begin_on(&self, connection: MultiplexedConnection) -> Result<RedisTx> {
        self.db.old_keys().await?;
        let connection = Connection::borrowed(&self.db.pool, connection);
        Ok(RedisTx::new(connection, None, Arc::clone(&self.guards)))
    }

    /// Claims a message and commits immediately. **The message is lost if the process exits before doing the work.**
    ///
    /// # Errors
    ///
    /// Returns the errors of a claim and of a commit.
    #[deprecated(note = "use `Inbox::process`, or a lease for effects outside of Redis")]
    pub async fn claim_now(&self, group: &ConsumerGroup, delivery: impl Into<Delivery>) -> Result<Claim> {
        let delivery = delivery.into();
        let inbox = Inbox::new(self.clone(), group.as_str())?;
        loop {
            let mut tx = self.begin().await?;
            let claim = inbox.try_claim(&mut tx, delivery).await?;
            // Retry only conflicts. After any other error the commit may have succeeded, and a retry would mistake our
            // own record for a duplicate.
            match self.commit(tx).await {
                Err(error) if error.kind() == ErrorKind::Conflict => {}
                committed => return committed.map(|()| claim),
            }
        }
    }
}
