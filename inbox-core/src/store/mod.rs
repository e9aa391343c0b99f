//! The traits and types for implementing a store. Applications use [`Inbox`](crate::Inbox) instead.
//!
//! A store needs eight methods. Everything else is optional:
//!
//! | to support | implement |
//! | --- | --- |
//! | **required** | [`InboxStore::try_claim`]; [`begin`](Transactions::begin), [`commit`](Transactions::commit) and [`rollback`](Transactions::rollback); [`setup`](Upkeep::setup), [`find`](Upkeep::find), [`forget`](Upkeep::forget) and [`purge`](Upkeep::purge) |
//! | a remote server | [`classify`](Transactions::classify), [`ready`](Transactions::ready), [`longest_wait`](Transactions::longest_wait), [`pool_size`](Transactions::pool_size), [`largest_batch`](Transactions::largest_batch) |
//! | releasing the locks of a frozen client | [`begin_limited`](Transactions::begin_limited), [`keep_open`](Transactions::keep_open) |
//! | handlers that change a role or a setting in a batch | [`isolate_handler`](Transactions::isolate_handler), [`check_handler_isolation`](Transactions::check_handler_isolation) |
//! | conflicts that only a commit detects | [`claims_lock`](Transactions::claims_lock) |
//! | handlers that commit by mistake | [`mark_processed`](Transactions::mark_processed) |
//! | transactions that the application begins through its driver | [`ClaimIn`], [`EnqueueIn`] |
//! | stored answers | [`write_answer`](InboxStore::write_answer), [`find_answer`](InboxStore::find_answer) |
//! | retries, dead letters, leases, ordering keys, timers, schedules, cancellation and the outbox | [`Pending`], returned by [`Transactions::pending`] |
//! | enqueuing | [`unfinished_enqueues`](Transactions::unfinished_enqueues) |
//! | database restores, broker replays, pausing and rate limits | [`Checkpoints`], returned by [`InboxStore::checkpoints`] |
//! | records that expire | [`retention`](Transactions::retention), [`keep_records_for`](Upkeep::keep_records_for) |
//! | migrations | [`schema_version`](Upkeep::schema_version), [`setup_with_progress`](Upkeep::setup_with_progress) |
//! | **operator tools** | [`check`](Upkeep::check), [`groups`](Upkeep::groups), [`count_records`](Upkeep::count_records), [`count_old`](Upkeep::count_old), [`record_ages`](Upkeep::record_ages), and the methods of [`Pending`] that search and repair |
//! | **performance only** | the methods outside [`Pending`] whose names end with `_batch`; [`begin_with_claim`](Transactions::begin_with_claim), [`can_begin_early`](Transactions::can_begin_early), [`commit_and_chain`](Transactions::commit_and_chain), [`enqueue`](Transactions::enqueue), [`listen`](Pending::listen), [`newest_record_age`](Upkeep::newest_record_age), [`visit_pending`](Pending::visit_pending) |
//!
//! Call [`try_rollback`] in `setup` and `check`, with [`ConsumerGroup::internal`](crate::ConsumerGroup::internal) as
//! the group. [`try_tables`] also detects unsuitable tables. If the database stores times as numbers, convert them with
//! [`to_ticks`], [`from_ticks`] and [`duration_to_ticks`].

// One file per trait. Start reading at `inbox_store`.
mod checkpoints;
mod claim_in;
mod enqueue_in;
mod inbox_store;
mod pending;
mod transactions;
mod upkeep;

// Types and helpers used by the traits and their implementations.
pub(crate) mod blocking;
mod defaults;
mod helpers;
#[doc(hidden)]
pub mod internal;
pub(crate) mod types;

pub use self::blocking::blocking;
pub(crate) use self::checkpoints::CLOCK_PREFIX;
pub use self::checkpoints::{CheckpointRows, CheckpointSwap, Checkpoints};
pub use self::claim_in::ClaimIn;
pub use self::enqueue_in::EnqueueIn;
pub use self::helpers::blocker::Blocker;
pub use self::helpers::change_one::change_one;
pub use self::helpers::ordering_key::stored_ordering_key;
pub use self::helpers::rollback::try_rollback;
pub use self::helpers::tables::try_tables;
pub use self::helpers::ticks::{duration_to_micros, duration_to_ticks, from_ticks, to_ticks};
pub use self::inbox_store::InboxStore;
pub use self::pending::{Acquired, Pending};
pub use self::transactions::Transactions;
pub use self::types::{
    AfterUpdate, Amendment, Due, KeyQueue, LaneQuota, PendingChange, PurgeCursor, RecordAges, ScanPage, Scanned, Take,
    Taken, UnfinishedEnqueues, Update,
};
pub use self::upkeep::Upkeep;
