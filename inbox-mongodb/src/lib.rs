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

pub use builder::Builder;
pub use error::driver_error;
pub use mongodb;
pub use schema::placement::{id_beside, stored_id};
pub use store::MongoInbox;
pub use transaction::{MongoTx, TxCollection};
