//! The [inbox pattern](inbox_core) (idempotent consumer) on **MySQL** and **MariaDB**, with [`sqlx`].
//!
//! ```no_run
//! # async fn f() -> Result<(), Box<dyn std::error::Error>> {
//! use inbox_core::{Inbox, MessageId};
//! use inbox_mysql::{MySqlInbox, sqlx};
//!
//! let inbox = Inbox::new(MySqlInbox::connect("mysql://root@localhost/shop").await?, "billing")?;
//! inbox.setup().await?; // creates the tables; you can call this at every start
//!
//! let id = MessageId::new("order-17")?;
//! let outcome = inbox.process(id, async |tx| {
//!     sqlx::query("INSERT INTO invoices (order_number, cents) VALUES (?, ?)")
//!         .bind("order-17").bind(250_i64)
//!         .execute(&mut **tx).await?;
//!     Ok::<_, sqlx::Error>(())
//! }).await?;
//! if outcome.may_acknowledge() { /* acknowledge the message */ }
//! # Ok(()) }
//! ```
//!
//! See [`MySqlInbox`] for how to claim messages in your own transaction.
//!
//! # How it works
//!
//! To claim a message, the store inserts a row into the `inbox_events` table, in the same transaction as your handler's
//! changes:
//!
//! ```sql
//! INSERT INTO inbox_events (event_id, consumer_group, fingerprint, processed_at) VALUES (?, 'billing', NULL, ?)
//! ```
//!
//! If the insert succeeds, the message is new. If another open transaction has inserted the same key, the insert blocks
//! until that transaction ends. [`MySqlInbox::setup_sql`] returns the table definition.
//!
//! # Transactions
//!
//! The store's transactions run at READ COMMITTED. At REPEATABLE READ, MySQL's default, the server also takes gap
//! locks, so claims of different messages can deadlock. If that happens in a transaction that you began yourself, the
//! claim returns [`ErrorKind::Conflict`](inbox_core::ErrorKind::Conflict), and you should retry the transaction.
//!
//! Statements such as `CREATE TABLE` and `TRUNCATE` implicitly commit the open transaction, unless the server rejects
//! them. If a handler runs such a statement, the store returns
//! [`ErrorKind::TransactionEnded`](inbox_core::ErrorKind::TransactionEnded). If the process or its connection dies
//! before the store can return that error, later claims report the transaction's messages as
//! [unfinished](inbox_core::Processed::is_unfinished).
//!
//! # Durability
//!
//! If the server loses a commit, the effects of an acknowledged message are lost. Settings such as
//! `innodb_flush_log_at_trx_commit = 2` therefore [prevent startup](Builder::accept_risk). A failover to a replica that
//! has not received a commit loses it too. Tables must use InnoDB, because other storage engines cannot roll back.
//! [`Upkeep::check`](inbox_core::Upkeep::check) reports such replicas and tables.
//!
//! The store supports Galera, including consumers connected to different nodes. With semi-synchronous replication, the
//! store reports a duplicate only after a replica has received the record.
//!
//! # Requirements
//!
//! MySQL 8.0.13 or later, or MariaDB 10.6 or later; sqlx 0.9.1 or later, and a tokio runtime. Enable sqlx's features
//! for the runtime and for TLS in your own `Cargo.toml`: `sqlx = { version = "0.9.1", features = ["runtime-tokio",
//! "tls-rustls"] }`. To log in to MySQL with a password but without TLS, also enable `mysql-rsa`.

mod builder;
mod checkpoints;
mod claim;
mod connection;
mod error;
#[cfg(feature = "http")]
mod http;
mod pending;
mod schema;
mod store;
mod transaction;
mod upkeep;
mod url;

/// The database driver, re-exported so that you can use the same version as this crate.
#[doc(no_inline)]
pub use sqlx;

pub use self::builder::Builder;
pub use self::store::MySqlInbox;
pub use self::transaction::MySqlTx;
