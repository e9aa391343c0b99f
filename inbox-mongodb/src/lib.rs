//! The inbox pattern (idempotent consumer) on MongoDB, for replica sets and sharded clusters.
//!
//! [`MongoInbox`] writes a message's record in the same transaction as your handler's changes. A message is
//! acknowledged only once its record is majority-committed.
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
//! Write through [`MongoTx::collection`]. A write through a plain `mongodb::Collection` without the session takes
//! effect immediately and is not rolled back with the transaction.
//!
//! # Overview
//!
//! | to | see |
//! | --- | --- |
//! | create the store | [`MongoInbox`], [`Builder`] |
//! | write handlers | [`MongoTx`], [`TxCollection`] |
//! | use your own transactions | pass a `mongodb::ClientSession` to `Inbox::try_claim` or `Inbox::enqueue` |
//! | keep records on the same shard as their effects | [`stored_id`], [`id_beside`] |
//!
//! # Errors
//!
//! To get an error's cause, call `Error::downcast_ref` with `mongodb::error::ErrorKind`. The cause is not the driver's
//! `Error`, which would print the server's whole response. Inside the driver's `and_run2`, convert errors with
//! [`driver_error`].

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
