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
//! This holds as long as the message's record exists. See [`Purge::older_than`](field@Purge::older_than) for how long
//! to keep records.
//!
//! # Overview
//!
//! | for | see |
//! | --- | --- |
//! | applications | [`Inbox`], [`MessageId`], [`Outcome`], [`Claim`], [`RetryPolicy`] |
//! | senders that wait for an answer | [`Inbox::process_with_answer`], [`Answer`] |
//! | detecting producers that reuse ids | [`Delivery`], [`Fingerprint`] |
//! | effects outside the database | [`Inbox::process_leased`], [`Lease`] |
//! | retries and dead letters | [`PendingMessage`], [`PendingState`], [`Message`], [`Headers`] |
//! | work for later | [`Inbox::enqueue`], [`NewMessage`], [`Inbox::set_timer`], [`Inbox::request_run`], [`Timer`] |
//! | tools for operators | [`operators`], [`Inbox::repair`], [`Inbox::pause`], [`Inbox::checkpoints`], [`input`] |
//! | unit tests | [`MemoryInbox`] |
//! | authors of stores | [`store`] |
//! | authors of consumers | [`for_consumers`] |
//! | errors | [`Error`], [`ErrorKind`] |

mod checkpoint;
mod cut;
mod delay;
mod early_end;
mod error;
mod group_state;
mod inbox;
pub mod input;
mod memory;
mod message;
pub mod operators;
mod outcome;
#[doc(hidden)]
pub mod reading;
mod retry;
mod signs;
pub mod store;
mod telemetry;
mod timer;

// Comes last, so that the documentation of `Inbox` ends with the deprecated methods.
mod deprecated;

pub use async_trait::async_trait;
pub use delay::Delay;
#[allow(deprecated, reason = "programs still use them")]
pub use deprecated::{
    DeadLetter, DeadLetterInfo, DeadLetterPlace, DeadLetterState, DeadLetters, RetryIf, Turn, TurnQueue,
};
pub use early_end::EarlyEnd;
pub use error::{BoxError, Error, ErrorKind, Result};
pub use inbox::Inbox;
pub use inbox::answer::Answer;
pub use inbox::for_consumers;
pub use inbox::process::batch::{BatchOptions, BatchResult, FailedAt};
pub use inbox::process::handler_error::boxed;
pub use memory::{MemoryInbox, MemoryTx};
pub use message::delivery::{Delivery, Fingerprint};
pub use message::headers::Headers;
pub use message::id::MessageId;
pub use message::key::{ConsumerGroup, Key, check_name};
pub use message::{Lease, Message};
#[doc(no_inline)]
pub use operators::{
    BlockedKey, Checkpoint, ErrorCount, ErrorGroups, GroupStats, PendingFilter, RetryOutcome, Revision, Scan,
    Selection, Snapshot,
};
pub use outcome::Outcome;
pub use retry::RetryPolicy;
pub use store::claim::{Claim, InFlight, Processed, WaitPolicy};
pub use store::enqueue::{Enqueued, NewMessage};
pub use store::health::{Finding, Health, Severity};
pub use store::pending::message::{PendingCounts, PendingMessage, PendingState};
pub use store::schema::{SchemaVersion, SetupProgress};
pub use store::upkeep::{Purge, Purged, Record, RecordCounts};
#[doc(no_inline)]
pub use store::{
    Acquired, CheckpointRows, CheckpointSwap, Checkpoints, ClaimIn, EnqueueIn, InboxStore, KeyQueue, Pending,
    PendingChange, PurgeCursor, RecordAges, ScanPage, Scanned, Take, Transactions, Upkeep, blocking,
    duration_to_micros, duration_to_ticks, from_ticks, stored_ordering_key, to_ticks, try_tables,
};
pub use telemetry::counts::Counts;
#[doc(hidden)]
pub use telemetry::meter;
pub use telemetry::propagation::propagate_traces;
pub use timer::{Cancellation, Timer};
/// Re-exported because [`MessageId`] uses `uuid::Uuid` in its public API.
#[doc(no_inline)]
pub use uuid;
