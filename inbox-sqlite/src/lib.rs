//! The [inbox pattern](inbox_core) (idempotent consumer) on **SQLite**, with [`rusqlite`].
//!
//! ```
//! use inbox_core::{Inbox, MessageId};
//! use inbox_sqlite::SqliteInbox;
//!
//! # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let folder = tempfile::tempdir()?;
//! # let path = folder.path().join("billing.db");
//! let inbox = Inbox::new(SqliteInbox::open(path).await?, "billing")?;
//! inbox.setup().await?;
//!
//! let id = MessageId::new("order-17")?;
//! for _delivery in 0..2 {
//!     // The second delivery is a duplicate, and the handler does not run.
//!     let outcome = inbox.process(id, async |tx| {
//!         tx.execute_batch("CREATE TABLE invoices (order_id TEXT); INSERT INTO invoices VALUES ('order-17')")
//!     }).await?;
//!     assert!(outcome.may_acknowledge());
//! }
//! # Ok(()) }
//! ```
//!
//! | your code | use |
//! | --- | --- |
//! | is async | [`SqliteInbox`] in an [`Inbox`](inbox_core::Inbox). Handlers receive a [`SqliteTx`] |
//! | is synchronous, or begins its own [`rusqlite::Transaction`] | [`SqliteTable`] |
//! | uses sqlx 0.9 transactions | [`Inbox::is_duplicate`](inbox_core::Inbox::is_duplicate), with the `sqlx` feature |
//!
//! In the `inbox-pattern` crate, the `sqlx` feature is called `sqlite-sqlx`.
//!
//! # How it works
//!
//! To claim a message, the store inserts a row into the `inbox_events` table, in the same transaction as your handler's
//! changes:
//!
//! ```sql
//! INSERT INTO inbox_events (event_id, consumer_group, fingerprint) VALUES (?1, 'billing', NULL)
//! ON CONFLICT (event_id, consumer_group) DO NOTHING
//! ```
//!
//! If this inserts a row, the message is new. [`SqliteTable::setup_sql`] returns the definition of the table.
//!
//! # Requirements
//!
//! SQLite 3.37 or later, and rusqlite 0.32 to 0.43. [`SqliteInbox`] also needs a tokio runtime. The `bundled` feature
//! builds its own copy of SQLite.

mod builder;
mod checkpoints;
mod claim;
mod connection;
mod error;
mod pending;
mod schema;
mod store;
mod transaction;
mod upkeep;
mod url;

pub use builder::Builder;
/// The database driver, re-exported so that you can use the same version as this crate.
#[doc(no_inline)]
pub use rusqlite;
pub use store::{SqliteInbox, SqliteTable};
pub use transaction::SqliteTx;
