//! Argument and return types of the store traits.

mod dequeue;
pub(super) mod due;
mod health;
mod new_message;
mod operators;
mod pending_message;
mod purge;
mod record;
mod resolution;
mod risk;
mod schema;
mod skip;
mod unfinished_enqueues;
mod update;

// Declared last, so that rustdoc lists the constructor of `PendingMessage` before the items that these modules add.
mod lane;
mod lane_hint;
mod notes;

pub use self::dequeue::{LaneQuota, Take, Taken};
pub use self::due::Due;
pub use self::health::{Finding, Health, Severity};
pub use self::lane::{Lane, Owner, Priority};
pub use self::new_message::{Enqueued, NewMessage};
pub use self::notes::{BeforeDiscard, FailedAttempt, IdNote, Notes, ProgressNote, StartMark};
pub use self::operators::{Amendment, KeyQueue, PendingChange, Revision, ScanPage, Scanned};
pub use self::pending_message::{PendingCounts, PendingMessage, PendingState};
pub use self::purge::{Purge, PurgeCursor, Purged};
pub use self::record::{Record, RecordAges, RecordCounts};
pub use self::resolution::Resolution;
pub use self::risk::Risk;
pub use self::schema::{SchemaVersion, SetupProgress};
pub use self::skip::SkipReason;
pub use self::unfinished_enqueues::UnfinishedEnqueues;
pub use self::update::{AfterUpdate, Update};
