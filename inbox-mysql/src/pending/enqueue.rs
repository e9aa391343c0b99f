//! Enqueues messages. This happens between the application's statements, so it cannot rely on the current database.

use std::time::Duration;

use inbox_core::{Claim, EnqueueIn, Enqueued, Error, PendingMessage, Result, Transactions, async_trait};
use sqlx::{AssertSqlSafe, MySql, MySqlConnection, Transaction};

use super::park::NewRow;
use crate::claim::Target;
use crate::sql::Qualified;
use crate::store::MySqlInbox;
use crate::tx::MySqlTx;
use crate::{error, script};

/// Enqueues messages in a transaction that you began with sqlx. They go to the database that the store's pool uses,
/// even after a `USE`.
#[async_trait]
impl<'c> EnqueueIn<Transaction<'c, MySql>> for MySqlInbox {
    async fn enqueue_in(
        &self,
        tx: &mut Transaction<'c, MySql>,
        message: &PendingMessage,
        delay: Duration,
    ) -> Result<Enqueued> {
        self.enqueue_on(tx, message, delay).await
    }
}

impl MySqlInbox {
    pub(crate) async fn enqueue_on(
        &self,
        conn: &mut MySqlConnection,
        pending: &PendingMessage,
        delay: Duration,
    ) -> Result<Enqueued> {
        let (group, id) = (&pending.group, pending.message.id);
        let row = NewRow::new(pending, delay);
        script::check_size(conn, "the message", row.size()).await?;
        let sql = self.qualified_statements().await?;
        let claim = self.claim(Target::of_caller(conn, &sql.records), group, pending.delivery());
        if let Claim::Duplicate(record) = claim.await? {
            return Enqueued::duplicate_of(pending, record);
        }
        let insert = || row.bind(sqlx::query(AssertSqlSafe(sql.pending.park(1))));
        if script::insert(conn, insert()).await? {
            return Ok(Enqueued::New);
        }
        // A row without a record is a lease, which may have expired.
        let make_room = sql.pending.make_room(group, id.as_uuid(), pending.message.token);
        script::run(conn, vec![make_room]).await.map_err(error::of_statement)?;
        if script::insert(conn, insert()).await? {
            return Ok(Enqueued::New);
        }
        Err(Error::not_enqueued(&pending.key()))
    }

    async fn qualified_statements(&self) -> Result<&Qualified> {
        if self.sessions.qualified().is_err() {
            // The store learns its database in its first transaction.
            self.rollback(Box::pin(MySqlTx::open_urgently(&self.sessions)).await?)
                .await?;
        }
        self.sessions.qualified()
    }
}
