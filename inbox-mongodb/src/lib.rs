//! The inbox pattern (idempotent consumer) on MongoDB, for replica sets and sharded clusters.
//!
//! [`MongoInbox`] writes a message's record in the same transaction as your handler's changes, and acknowledges only
//! what a majority of the servers has.
//!
//! ```no_run
//! use inbox_core::{Inbox, MessageId};
//! use inbox_mongodb::MongoInbox;
//! use inbox_mongodb::mongodb::bson::doc;
//!
//! # async fn run() -> inbox_core::Result<()> {
//! let store = MongoInbox::connect("mongodb://localhost/shop").await?;
//! let inbox = Inbox::new(store, "billing")?;
//! inbox.setup().await?;
//!
//! let outcome = inbox.process(MessageId::new("order-17")?, async |tx| {
//!     tx.collection("invoices").insert_one(doc! { "order": 17 }).await
//! }).await?;
//! assert!(outcome.may_acknowledge());
//! # Ok(()) }
//! ```
//!
//! Write through [`MongoTx::collection`]. A write through a `mongodb::Collection` without the session is stored at
//! once, and no rollback undoes it.
//!
//! # Overview
//!
//! | for | see |
//! | --- | --- |
//! | creating the store | [`MongoInbox`], [`Builder`] |
//! | handlers | [`MongoTx`], [`TxCollection`] |
//! | your own transactions | pass a `mongodb::ClientSession` to `Inbox::try_claim` or `Inbox::enqueue` |
//! | records on the shard of their effects | [`stored_id`], [`id_beside`] |
//!
//! # Errors
//!
//! `Error::downcast_ref` finds the cause of an error as a `mongodb::error::ErrorKind`. The driver's `Error` would print the
//! server's whole answer. Inside the driver's `and_run2`, convert errors with [`driver_error`].

mod builder;
#[path = "upkeep/check.rs"]
mod check;
mod checkpoints;
mod claim;
#[path = "transaction/collection.rs"]
mod collection;
#[path = "builder/connect.rs"]
mod connect;
#[path = "claim/duplicates.rs"]
mod duplicates;
#[path = "transaction/early_end.rs"]
mod early_end;
#[path = "transaction/commit.rs"]
mod end;
mod error;
#[path = "transaction/guard.rs"]
mod guard;
#[cfg(feature = "http")]
mod http;
#[path = "transaction/lifetime.rs"]
mod lifetime;
#[path = "transaction/pauses.rs"]
mod pauses;
mod pending;
#[path = "schema/placement.rs"]
mod placement;
#[path = "connection/privileges.rs"]
mod privileges;
#[path = "upkeep/purge.rs"]
mod purge;
#[path = "schema/record.rs"]
mod record;
mod schema;
#[path = "connection/server.rs"]
mod server;
#[path = "store/session.rs"]
mod session;
#[path = "upkeep/setup.rs"]
mod setup;
mod store;
#[path = "schema/time.rs"]
mod time;
#[path = "claim/too_large.rs"]
mod too_large;
#[path = "transaction/traces.rs"]
mod traces;
#[path = "transaction/mod.rs"]
mod tx;
mod upkeep;
#[path = "transaction/work.rs"]
mod work;

pub use builder::Builder;
pub use collection::TxCollection;
pub use error::driver_error;
pub use mongodb;
pub use placement::{id_beside, stored_id};
pub use store::MongoInbox;
pub use tx::MongoTx;
