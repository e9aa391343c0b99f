//! Deprecated items, kept so that existing applications still compile.

#![allow(deprecated, reason = "these items call each other")]

use std::fmt;

use inbox_core::{Claim, ConsumerGroup, Delivery, Error, ErrorKind, Key, Record, Result, blocking};
use rusqlite::limits::Limit;
use rusqlite::{Connection, OptionalExtension, Transaction};

use crate::connection::recovery::sync_log_once;
use crate::transaction::Hooks;
use crate::{Builder, SqliteInbox, SqliteTable, error, schema};

impl Builder {
    /// Creates a store that reads and writes on this connection.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`SqliteInbox::open`], and [`ErrorKind::InvalidInput`] if the connection has an open
    /// transaction or an attached database.
    #[deprecated(note = "use `on_connect` and `open`")]
    pub async fn from_connection(self, connection: Connection) -> Result<SqliteInbox> {
        const WHAT: &str = "use the connection";
        const HAS_ATTACHED: &str = "SELECT max(seq) > 1 FROM pragma_database_list";
        blocking(move || {
            let table = SqliteTable::new(self.table.clone())?;
            let has_attached = connection.query_row(HAS_ATTACHED, [], |row| row.get(0));
            if has_attached.map_err(error::could_not(WHAT))? || !connection.is_autocommit() {
                let message = "the connection has an open transaction or an attached database; end or detach it first";
                return Err(Error::new(ErrorKind::InvalidInput, message));
            }
            let _ = connection.set_limit(Limit::SQLITE_LIMIT_ATTACHED, 0);
            Ok(self.build(table, self.make_durable(connection, WHAT)?, Hooks::default(), None))
        })
        .await
    }
}

impl SqliteInbox {
    /// Creates a store that reads and writes on this connection.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`SqliteInbox::open`], and [`ErrorKind::InvalidInput`] if the connection has an open
    /// transaction or an attached database.
    #[deprecated(note = "use `Builder::on_connect` and `Builder::open`")]
    pub async fn from_connection(connection: Connection) -> Result<Self> {
        Self::builder().from_connection(connection).await
    }

    /// Returns the store's table.
    #[deprecated(note = "use `SqliteTable::new`")]
    pub fn table(&self) -> &SqliteTable {
        &self.table
    }

    /// Claims a message in your own transaction.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`SqliteTable::try_claim_in`].
    #[deprecated(note = "use `SqliteTable::try_claim_in`")]
    pub fn try_claim_in(
        &self,
        tx: &Transaction<'_>,
        group: &ConsumerGroup,
        delivery: impl Into<Delivery>,
    ) -> Result<Claim> {
        self.table.try_claim_in(tx, group, delivery)
    }

    /// Claims messages in your own transaction.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`SqliteTable::try_claim_in`].
    #[deprecated(note = "call `SqliteTable::try_claim_in` for each message")]
    pub fn try_claim_batch_in(
        &self,
        tx: &Transaction<'_>,
        group: &ConsumerGroup,
        deliveries: &[Delivery],
    ) -> Result<Vec<Result<Claim>>> {
        self.table.try_claim_batch_in(tx, group, deliveries)
    }
}

impl SqliteTable {
    /// The name of the default table.
    #[deprecated(note = "use `SqliteTable::default`")]
    pub const DEFAULT_NAME: &str = schema::DEFAULT_NAME;

    /// Returns the name of the table.
    #[deprecated(note = "use `to_string`")]
    pub fn name(&self) -> &str {
        &self.sql.names.plain
    }

    /// Returns the SQL that creates the tables.
    #[deprecated(note = "use `setup_sql`")]
    pub fn create_sql(&self) -> String {
        self.setup_sql()
    }

    /// Returns the record of a message.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    #[deprecated(note = "use `Inbox::find`")]
    pub fn find(&self, connection: &Connection, key: &Key) -> Result<Option<Record>> {
        let found = self.sql.claims.record(connection, key.group(), key.id()).optional();
        let found = found.map_err(error::could_not("look up the record"))?;
        sync_log_once(connection)?;
        Ok(found.map(|processed| Record::new(key.clone(), processed)))
    }

    /// Claims messages in `tx`.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`SqliteTable::try_claim_in`].
    #[deprecated(note = "call `try_claim_in` for each message")]
    pub fn try_claim_batch_in(
        &self,
        tx: &Transaction<'_>,
        group: &ConsumerGroup,
        deliveries: &[Delivery],
    ) -> Result<Vec<Result<Claim>>> {
        let claims = self.claim(tx, group, deliveries)?.into_iter().zip(deliveries);
        Ok(claims.map(|(claim, delivery)| claim.verified(delivery)).collect())
    }
}

/// Prints the name of the table.
impl fmt::Display for SqliteTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
