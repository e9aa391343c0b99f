//! [`SqliteTable`], which claims messages in any transaction.

use inbox_core::{
    Claim, ConsumerGroup, Delivery, Fingerprint, Key, MessageId, Processed, Result, check_name, from_ticks,
};
use rusqlite::{Connection, OptionalExtension, Transaction, params};

use crate::attached::AttachedFiles;
use crate::error;
use crate::sql::{MILLISECOND, Statements};

pub(crate) const DEFAULT_NAME: &str = "inbox_events";

/// An inbox for **synchronous** code. It claims messages in your own [`rusqlite::Transaction`].
///
/// ```
/// use inbox_core::{ConsumerGroup, MessageId};
/// use inbox_sqlite::SqliteTable;
/// use inbox_sqlite::rusqlite::{Connection, TransactionBehavior};
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let mut connection = Connection::open_in_memory()?;
/// connection.execute_batch("CREATE TABLE invoices (order_id TEXT NOT NULL)")?;
/// let inbox = SqliteTable::default();
/// inbox.setup(&mut connection)?;
/// let billing = ConsumerGroup::new("billing")?;
/// let id = MessageId::new("order-17")?;
///
/// for _delivery in 0..2 {
///     let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
///     if inbox.try_claim_in(&tx, &billing, id)?.is_new() {
///         tx.execute("INSERT INTO invoices VALUES ('order-17')", [])?;
///     }
///     tx.commit()?;
/// }
/// let invoices: i64 = connection.query_row("SELECT count(*) FROM invoices", [], |row| row.get(0))?;
/// assert_eq!(invoices, 1);
/// # Ok(()) }
/// ```
///
/// You configure the connection yourself:
///
/// - Begin transactions with [`Immediate`](rusqlite::TransactionBehavior::Immediate). If another connection writes
///   after a deferred transaction has read, the claim fails with
///   [`ErrorKind::Conflict`](inbox_core::ErrorKind::Conflict), whatever busy timeout you have set.
/// - Keep `synchronous` at `FULL`, the default. Otherwise, a power failure can undo the commit of an acknowledged
///   message. On macOS, also turn `fullfsync` on.
/// - Write your changes to the same database file that contains the inbox. SQLite does not commit several attached
///   files together. The table logs one warning if it finds an attached file.
#[derive(Debug)]
pub struct SqliteTable {
    pub(crate) sql: Statements,
    pub(crate) attached: AttachedFiles,
}

impl SqliteTable {
    /// Creates an inbox that uses the table with this name. The name used by `SqliteTable::default()` is
    /// `inbox_events`.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`](inbox_core::ErrorKind::InvalidInput) if the name is empty, longer than 63
    /// bytes, or contains a control character.
    pub fn new(name: impl Into<String>) -> Result<Self> {
        let name = name.into();
        check_name("table name", &name, 63)?;
        Ok(Self {
            sql: Statements::new(&name),
            attached: AttachedFiles::default(),
        })
    }

    /// Claims a message in `tx`.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`InboxStore::try_claim`](inbox_core::InboxStore::try_claim), and
    /// [`ErrorKind::PayloadMismatch`](inbox_core::ErrorKind::PayloadMismatch) if the message was already processed with
    /// a different payload.
    pub fn try_claim_in(
        &self,
        tx: &Transaction<'_>,
        group: &ConsumerGroup,
        delivery: impl Into<Delivery>,
    ) -> Result<Claim> {
        self.attached.check_connection(tx);
        let delivery = delivery.into();
        self.claim(tx, group, &[delivery])?.remove(0).verified(&delivery)
    }

    pub(crate) fn claim(&self, tx: &Connection, group: &ConsumerGroup, deliveries: &[Delivery]) -> Result<Vec<Claim>> {
        error::ensure_open(tx)?;
        self.insert(tx, group, deliveries)
            .map_err(|error| error::of_statement("claim the message", error))
    }

    fn insert(&self, tx: &Connection, group: &ConsumerGroup, deliveries: &[Delivery]) -> rusqlite::Result<Vec<Claim>> {
        let mut insert = tx.prepare_cached(&self.sql.claims.claim)?;
        let claims = deliveries.iter().map(|delivery| {
            let (id, fingerprint) = (delivery.id(), delivery.fingerprint());
            let fingerprint = fingerprint.as_ref().map(Fingerprint::as_bytes);
            if insert.execute(params![id.as_bytes(), group.as_str(), fingerprint])? == 1 {
                return Ok(Claim::New);
            }
            self.record(tx, group, id).map(Claim::Duplicate)
        });
        claims.collect()
    }

    /// Returns the record of a message.
    pub(crate) fn record(
        &self,
        connection: &Connection,
        group: &ConsumerGroup,
        id: MessageId,
    ) -> rusqlite::Result<Processed> {
        connection
            .prepare_cached(&self.sql.claims.find)?
            .query_row(params![id.as_bytes(), group.as_str()], |row| {
                let fingerprint: Option<[u8; 16]> = row.get(1)?;
                Ok(Processed::new(
                    from_ticks(row.get(0)?, MILLISECOND),
                    fingerprint.map(Fingerprint::from_bytes),
                ))
            })
    }

    /// Returns whether `token` belongs to the current lease on a message.
    pub(crate) fn is_held(&self, connection: &Connection, key: &Key, token: i64) -> rusqlite::Result<bool> {
        connection
            .prepare_cached(&self.sql.pending.is_held)?
            .exists((key.id().as_bytes(), key.group().as_str(), token))
    }

    pub(crate) fn write_answer(&self, tx: &Connection, key: &Key, answer: &[u8]) -> Result<()> {
        let write = || {
            tx.prepare_cached(&self.sql.claims.write_answer)?.execute(params![
                key.id().as_bytes(),
                key.group().as_str(),
                answer
            ])
        };
        write()
            .map(drop)
            .map_err(|error| error::of_answer(error, &self.sql.names.table))
    }

    pub(crate) fn find_answer(&self, connection: &Connection, key: &Key) -> Result<Option<Vec<u8>>> {
        let find = || {
            connection
                .prepare_cached(&self.sql.claims.find_answer)?
                .query_row(params![key.id().as_bytes(), key.group().as_str()], |row| row.get(0))
                .optional()
        };
        find()
            .map(Option::flatten)
            .map_err(|error| error::of_answer(error, &self.sql.names.table))
    }
}

impl Default for SqliteTable {
    fn default() -> Self {
        Self {
            sql: Statements::new(DEFAULT_NAME),
            attached: AttachedFiles::default(),
        }
    }
}
