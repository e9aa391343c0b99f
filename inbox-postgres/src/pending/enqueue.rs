//! Enqueues messages. This happens between the application's statements, so it cannot rely on the `search_path`.

use std::sync::Arc;
use std::time::Duration;

use inbox_core::{EnqueueIn, Enqueued, Error, PendingMessage, Result, async_trait, duration_to_micros};

use super::park::check_size;
use super::row::{stored_key, text, ticks};
use crate::claim::ATTEMPTS;
use crate::connection::{one, rows};
use crate::driver::{Connection, Pool, Query, Transaction};
use crate::error;
use crate::identity::Identity;
use crate::sql::{Statements, fingerprint};
use crate::store::PostgresInbox;

/// Enqueues messages in a transaction that you began with your database driver. They go to the tables that the store's
/// pool uses, whatever the transaction's `search_path` is.
#[async_trait]
impl<P: Pool, T: Transaction> EnqueueIn<T> for PostgresInbox<P> {
    async fn enqueue_in(&self, tx: &mut T, message: &PendingMessage, delay: Duration) -> Result<Enqueued> {
        self.enqueue_on(tx, &mut None, message, delay).await
    }
}

impl<P: Pool> PostgresInbox<P> {
    pub(crate) async fn enqueue_on<C: Connection>(
        &self,
        conn: &mut C,
        identity: &mut Option<Identity>,
        pending: &PendingMessage,
        delay: Duration,
    ) -> Result<Enqueued> {
        check_size(&pending.message)?;
        let mut store = self.clone();
        store.sql = self.qualified_statements().await?;
        let has_fingerprints = store.has_fingerprints(conn).await?;
        for _ in 0..ATTEMPTS {
            let mut row = one(rows(conn, store.claim_and_park(pending, delay, has_fingerprints)).await?)?;
            Identity::remember(identity, &mut row)?;
            if pending.ordering_key.is_some() {
                self.shared.backlog.set_size(row.take(5)?);
            }
            let (is_claimed, is_parked) = (row.take::<i64>(3)? > 0, row.take::<i64>(4)? > 0);
            if is_parked {
                return Ok(Enqueued::New);
            }
            if is_claimed {
                return Err(Error::not_enqueued(&pending.key()));
            }
            let ids = vec![pending.message.id.as_uuid()];
            if let Some(found) = store.find_durable(conn, &pending.group, ids).await?.pop() {
                return Enqueued::duplicate_of(pending, found.processed);
            }
        }
        Err(error::record_missing(&store.sql.names.table))
    }

    /// Only the first call asks the server.
    async fn has_fingerprints<C: Connection>(&self, conn: &mut C) -> Result<bool> {
        let sql = &self.sql.enqueue;
        if let Some(&known) = sql.has_fingerprints.get() {
            return Ok(known);
        }
        let mut found = rows(conn, Query::unprepared(&sql.count_fingerprints)).await?;
        let columns: i64 = found.pop().ok_or_else(|| self.tables_missing())?.take(0)?;
        Ok(*sql.has_fingerprints.get_or_init(|| columns > 0))
    }

    fn claim_and_park<'a>(&self, pending: &'a PendingMessage, delay: Duration, has_fingerprints: bool) -> Query<'a> {
        let sql = &self.sql.enqueue;
        let sql = if has_fingerprints {
            &sql.with_fingerprint
        } else {
            &sql.plain
        };
        let message = &pending.message;
        let query = |sql| {
            self.on_pending(sql, &pending.group)
                .bind(message.id.as_uuid())
                .bind(text(&message.original_id))
                .bind(text(&message.subject))
                .bind(text(&message.origin))
                .bind(message.headers.to_json())
                .bind(&message.payload[..])
                .bind(duration_to_micros(delay))
                .bind(message.published_at.map(ticks))
                .bind(fingerprint(pending.delivery()).unwrap_or_default())
        };
        match &pending.ordering_key {
            Some(key) => query(&sql.with_key).bind(stored_key(key)),
            None => query(&sql.without_key),
        }
    }

    /// Returns statements that name the schemas of the tables. The first call may ask another connection for them.
    async fn qualified_statements(&self) -> Result<Arc<Statements>> {
        if self.sql.names.schema.is_some() {
            return Ok(Arc::clone(&self.sql));
        }
        if let Some(known) = self.shared.qualified.get() {
            return Ok(Arc::clone(known));
        }
        let mut found = Box::pin(self.run_urgently(Query::unprepared(&self.sql.enqueue.locate))).await?;
        let mut row = found.pop().ok_or_else(|| self.tables_missing())?;
        let mut names = self.sql.names.clone();
        (names.table, names.pending) = (row.take(0)?, row.take(1)?);
        let statements = || Arc::new(Statements::new(names, 1));
        Ok(Arc::clone(self.shared.qualified.get_or_init(statements)))
    }
}
