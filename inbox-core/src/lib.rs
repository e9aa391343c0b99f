//! The **inbox pattern** (idempotent consumer) for Rust.
//!
//! Message brokers deliver each message at least once, so a consumer can receive the same message twice. An inbox
//! records each processed message in the consumer's **own database, in the same transaction** as the changes that the
//! consumer makes for the message. When the message is delivered again, the inbox finds the record and skips the
//! message.
//!
//! This crate contains [`Inbox`], the type that applications use, and the traits that stores implement. The stores are
//! in separate crates. Applications normally depend on `inbox-pattern`, which re-exports this crate and the stores.
//!
//! ```
//! use inbox_core::{Inbox, MemoryInbox, MessageId, Outcome};
//!
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> inbox_core::Result<()> {
//! let inbox = Inbox::new(MemoryInbox::with_state(Vec::new()), "billing")?;
//! let id = MessageId::new("order-17")?;
//!
//! for delivery in 1..=2 {
//!     let outcome = inbox.process(id, async |tx| {
//!         tx.apply(|invoices| invoices.push("invoice for order 17"));
//!         Ok::<_, inbox_core::Error>(())
//!     }).await?;
//!     match outcome {
//!         Outcome::Processed(()) => assert_eq!(delivery, 1),
//!         Outcome::Duplicate(_) => assert_eq!(delivery, 2),
//!         Outcome::InFlight(_) => unreachable!("there is no other consumer"),
//!     }
//! }
//! assert_eq!(inbox.store().state(Vec::len), 1);
//! # Ok(()) }
//! ```
//!
//! # The guarantee
//!
//! **Effects written through the store's transaction happen exactly once per message id and consumer group. Everything
//! else happens at least once.**
//!
//! The guarantee holds as long as the message's record exists. See [`Purge::older_than`](field@Purge::older_than) for
//! how long to keep records.
//!
//! # Overview
//!
//! | for | see |
//! | --- | --- |
//! | applications | [`Inbox`], [`MessageId`], [`Outcome`], [`Claim`], [`RetryPolicy`] |
//! | senders that wait for a response | [`Inbox::process_with_answer`], [`Answer`] |
//! | detecting producers that reuse ids | [`Delivery`], [`Fingerprint`] |
//! | effects outside the database | [`Inbox::process_leased`], [`Lease`] |
//! | retries and dead letters | [`PendingMessage`], [`PendingState`], [`Message`], [`Headers`] |
//! | background and delayed work | [`Inbox::enqueue`], [`NewMessage`], [`Inbox::set_timer`], [`Inbox::request_run`], [`Timer`] |
//! | jobs and events as Rust types | [`TypedMessage`], [`HasResult`] |
//! | operator tools | [`operators`], [`Inbox::repair`], [`Inbox::pause`], [`Inbox::checkpoints`], [`input`] |
//! | unit tests | [`MemoryInbox`] |
//! | implementing a store | [`store`] |
//! | implementing a consumer | [`for_consumers`] |
//! | errors | [`Error`], [`ErrorKind`] |

// INTERNALS.md names the five files to read first, and says which module may import which.

// Plain types.
mod claim;
mod error;
mod message;
mod outcome;
#[doc(hidden)]
pub mod reading;

// What `Inbox` is built on.
mod follow_ups;
mod running_handler;
pub mod store;
mod telemetry;

// Rustdoc lists the methods of `Inbox` in the order in which the modules below are declared. `inbox` comes first so
// that the page starts with claims and `process`. The blank lines keep rustfmt from sorting the modules.
mod inbox;

mod upkeep;

// Optional features for applications.
mod answers;
mod pending;
mod status;
mod timers;
mod typed;

// Optional features for operators.
mod checkpoints;
mod group_state;
pub mod operators;

// For other crates and for tests.
pub mod for_consumers;
pub mod input;
mod memory;

pub use answers::Answer;
pub use async_trait::async_trait;
pub use claim::{Claim, InFlight, Processed, WaitPolicy};
pub use error::{BoxError, Delay, EarlyEnd, Error, ErrorKind, Result};
pub use inbox::{BatchOptions, BatchResult, FailedAt, Inbox, RetryPolicy, boxed};
pub use memory::{MemoryInbox, MemoryTx};
pub use message::{
    ConsumerGroup, Delivery, Fingerprint, Headers, Key, Lease, Message, MessageId, RunningStep, check_name,
};
#[doc(no_inline)]
pub use operators::{
    BlockedKey, Checkpoint, ErrorCount, ErrorGroups, GroupStats, PendingFilter, RetryOutcome, Revision, Scan,
    Selection, Snapshot,
};
pub use outcome::Outcome;
pub use status::MessageStatus;
pub use store::types::{
    Enqueued, FailedAttempt, Finding, Health, NewMessage, PendingCounts, PendingMessage, PendingState, Priority, Purge,
    Purged, Record, RecordCounts, Resolution, Risk, SchemaVersion, SetupProgress, Severity,
};
#[doc(no_inline)]
pub use store::{
    Acquired, AfterUpdate, CheckpointRows, CheckpointSwap, Checkpoints, ClaimIn, EnqueueIn, InboxStore, KeyQueue,
    LaneQuota, Pending, PendingChange, PurgeCursor, RecordAges, ScanPage, Scanned, Take, Taken, Transactions, Update,
    Upkeep, blocking, duration_to_micros, duration_to_ticks, from_ticks, stored_ordering_key, to_ticks, try_tables,
};
pub use telemetry::{Counts, propagate_traces};
pub use timers::{Cancellation, Timer};
pub use typed::{HasResult, TypedMessage};
/// Re-exported because [`MessageId`] uses `uuid::Uuid` in its public API.
#[doc(no_inline)]
pub use uuid;
