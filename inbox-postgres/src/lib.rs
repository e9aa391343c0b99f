//! The [inbox pattern](inbox_core) (idempotent consumer) on **PostgreSQL**, with sqlx, tokio-postgres, SeaORM or
//! diesel-async.
//!
//! ```no_run
//! # async fn f() -> Result<(), Box<dyn std::error::Error>> {
//! use inbox_core::{Inbox, MessageId};
//! use inbox_postgres::{PostgresInbox, sqlx};
//!
//! let inbox = Inbox::new(PostgresInbox::connect("postgres://localhost/shop").await?, "billing")?;
//! inbox.setup().await?; // creates the tables; you can call this at every start
//!
//! let id = MessageId::new("order-17")?;
//! let outcome = inbox.process(id, async |tx| {
//!     sqlx::query("INSERT INTO invoices (order_number, cents) VALUES ($1, $2)")
//!         .bind("order-17").bind(250_i64)
//!         .execute(&mut **tx).await?;
//!     Ok::<_, sqlx::Error>(())
//! }).await?;
//! if outcome.may_acknowledge() { /* acknowledge the message */ }
//! # Ok(()) }
//! ```
//!
//! See [`PostgresInbox`] for how to claim messages in your own transaction.
//!
//! # Drivers
//!
//! If you already have a connection pool, or use a driver other than sqlx, enable the driver's feature and pass the
//! pool to [`PostgresInbox::new`]. Handlers then receive that driver's transaction type.
//!
//! | driver | feature | connection pool | your own transactions |
//! | --- | --- | --- | --- |
//! | sqlx 0.9 | `sqlx` (default) | `sqlx::PgPool` | `sqlx::PgTransaction` |
//! | sqlx 0.8 | `sqlx-0_8` | as for sqlx 0.9 | as for sqlx 0.9 |
//! | tokio-postgres | `tokio-postgres` | `deadpool_postgres::Pool` | `Transaction` of deadpool-postgres or tokio-postgres |
//! | SeaORM | `sea-orm` | `sea_orm::DatabaseConnection` | `sea_orm::DatabaseTransaction` |
//! | diesel-async 0.9 or 0.10 | `diesel-async` | `diesel_async::pooled_connection::deadpool::Pool` | `AsyncPgConnection` inside `transaction` |
//! | diesel-async 0.8 | `diesel-async-0_8` | as for diesel-async 0.9 | as for diesel-async 0.9 |
//!
//! All drivers use the same tables, so services with different drivers can share them. To use another driver, implement
//! the traits in [`driver`].
//!
//! With tokio-postgres:
//!
#![cfg_attr(feature = "tokio-postgres", doc = "```no_run")]
#![cfg_attr(not(feature = "tokio-postgres"), doc = "```ignore")]
//! # async fn f(id: inbox_core::MessageId) -> Result<(), Box<dyn std::error::Error>> {
//! use inbox_core::Inbox;
//! use inbox_postgres::PostgresInbox;
//! use inbox_postgres::deadpool_postgres::{Manager, Pool};
//! use inbox_postgres::tokio_postgres::NoTls;
//!
//! let manager = Manager::new("postgres://localhost/shop".parse()?, NoTls);
//! let inbox = Inbox::new(PostgresInbox::new(Pool::builder(manager).build()?), "billing")?;
//! inbox.process(id, async |tx| {
//!     tx.execute("INSERT INTO invoices (cents) VALUES ($1)", &[&250_i64]).await
//! }).await?;
//! # Ok(()) }
//! ```
//!
//! With SeaORM (pass `&**tx` to functions that need a `&DatabaseTransaction` or a `ConnectionTrait`):
//!
#![cfg_attr(feature = "sea-orm", doc = "```no_run")]
#![cfg_attr(not(feature = "sea-orm"), doc = "```ignore")]
//! # async fn f(id: inbox_core::MessageId) -> Result<(), Box<dyn std::error::Error>> {
//! use inbox_core::Inbox;
//! use inbox_postgres::PostgresInbox;
//! use inbox_postgres::sea_orm::{ConnectionTrait, Database};
//!
//! let db = Database::connect("postgres://localhost/shop").await?;
//! let inbox = Inbox::new(PostgresInbox::new(db), "billing")?;
//! inbox.process(id, async |tx| {
//!     tx.execute_unprepared("INSERT INTO invoices (cents) VALUES (250)").await
//! }).await?;
//! # Ok(()) }
//! ```
//!
//! SeaORM cannot close connections, so an unresponsive connection occupies a slot in the pool until the operating
//! system reports the failure. To prevent this, ping returned connections with a timeout in the `after_release` hook of
//! sqlx's `PgPoolOptions`.
//!
//! With diesel-async:
//!
#![cfg_attr(feature = "diesel-async", doc = "```no_run")]
#![cfg_attr(not(feature = "diesel-async"), doc = "```ignore")]
//! # async fn f(id: inbox_core::MessageId) -> Result<(), Box<dyn std::error::Error>> {
//! use inbox_core::Inbox;
//! use inbox_postgres::PostgresInbox;
//! use inbox_postgres::diesel_async::pooled_connection::{AsyncDieselConnectionManager, deadpool::Pool};
//! use inbox_postgres::diesel_async::{AsyncPgConnection, RunQueryDsl};
//!
//! let manager = AsyncDieselConnectionManager::<AsyncPgConnection>::new("postgres://localhost/shop");
//! let inbox = Inbox::new(PostgresInbox::new(Pool::builder(manager).build()?), "billing")?;
//! inbox.process(id, async |tx| {
//!     diesel::sql_query("INSERT INTO invoices (cents) VALUES (250)").execute(tx).await
//! }).await?;
//! # Ok(()) }
//! ```
//!
//! # How it works
//!
//! To claim a message, the store inserts a row into the `inbox_events` table, in the same transaction as your handler's
//! changes:
//!
//! ```sql
//! INSERT INTO inbox_events (event_id, consumer_group) VALUES ($1, $2)
//! ON CONFLICT (event_id, consumer_group) DO NOTHING
//! ```
//!
//! If this inserts a row, the message is new. If another open transaction has inserted the same key, PostgreSQL waits
//! until that transaction ends. [`PostgresInbox::setup_sql`] returns the table definition. A table created by the
//! Python library nats-outbox works too.
//!
//! At the REPEATABLE READ and SERIALIZABLE isolation levels, the insert fails with
//! [`ErrorKind::Conflict`](inbox_core::ErrorKind::Conflict) if the other transaction commits. Retrying the transaction
//! then finds the record.
//!
//! Enqueuing a message [notifies](Builder::wakeups) consumers in other processes.
//!
//! # Durability
//!
//! If PostgreSQL loses a commit, the effects of an acknowledged message are lost. Settings such as
//! `synchronous_commit = off` therefore [prevent startup](Builder::accept_risk). A failover to a standby that has not
//! received a commit loses it too. A consumer that reads from a log uses the [checkpoints](inbox_core::Checkpoint) in
//! the `inbox_checkpoints` table to reread the lost messages.
//!
//! With synchronous standbys, the store reports a commit or a duplicate only once the standbys have the record. Grant
//! your role `pg_read_all_stats`, so that the store can see their WAL positions.
//!
//! # Requirements
//!
//! PostgreSQL 12 or later, a tokio runtime, and one of these drivers: sqlx 0.8.6, or 0.9.1 or later; deadpool-postgres
//! 0.14 or 0.15; SeaORM 2.0; or diesel-async 0.8 to 0.10. For sqlx and SeaORM, enable the runtime and TLS features in
//! your own `Cargo.toml`: `sqlx = { version = "0.9.1", features = ["runtime-tokio", "tls-rustls"] }`.

#![cfg_attr(docsrs, feature(doc_cfg))]

mod builder;
mod checkpoints;
mod claim;
mod connection;
pub mod driver;
mod error;
#[cfg(feature = "http")]
mod http;
mod pending;
mod schema;
mod store;
mod transaction;
mod upkeep;

pub use builder::Builder;

// The database drivers, re-exported so that applications can use the same versions as this crate.
#[cfg(feature = "tokio-postgres")]
#[doc(no_inline)]
pub use deadpool_postgres::{self, tokio_postgres};
#[cfg(feature = "diesel-async")]
#[doc(no_inline)]
pub use diesel_async;
#[cfg(all(feature = "diesel-async-0_8", not(feature = "diesel-async")))]
#[doc(no_inline)]
pub use diesel_async_0_8 as diesel_async;
#[cfg(feature = "sea-orm")]
#[doc(no_inline)]
pub use sea_orm;
#[cfg(feature = "sqlx")]
#[doc(no_inline)]
pub use sqlx;
pub use store::PostgresInbox;
pub use transaction::PostgresTx;
