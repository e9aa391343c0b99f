//! Names that the guide, the examples or a public signature need, but that few applications import.
//!
//! The crate root re-exports them with one glob, because rustdoc gives each named re-export a line on the front page.

#[cfg(feature = "service")]
pub use inbox_consumer::Stop;
#[doc(hidden)]
pub use inbox_consumer::stored_texts;
pub use inbox_consumer::{
    Broker, BrokerEvent, Committed, ConsumerCounts, Delivered, DeliveryOrder, Failed, FetchLimit, Fetched, HandlerFn,
    LiveCounts, LiveStatus, Missed, Next, NoBroker, Payload, Prepared, Publisher, RouteFn, RouteFor, Routed, StepFn,
    WrapperFn, broker,
};
pub use inbox_core::{
    Acquired, AfterUpdate, Answer, BatchResult, BlockedKey, Cancellation, Checkpoint, CheckpointRows, CheckpointSwap,
    Checkpoints, ClaimIn, ConsumerGroup, Counts, Delay, EarlyEnd, EnqueueIn, Enqueued, ErrorCount, ErrorGroups,
    FailedAt, FailedAttempt, Finding, Fingerprint, GroupStats, HasResult, InFlight, Key, KeyQueue, LaneQuota, Lease,
    MemoryTx, MessageStatus, Pending, PendingChange, PendingCounts, PendingFilter, PendingMessage, PendingState,
    Processed, Purge, PurgeCursor, Purged, Record, RecordAges, RecordCounts, Resolution, RetryOutcome, Revision, Risk,
    RunningStep, Scan, ScanPage, Scanned, SchemaVersion, Selection, SetupProgress, Severity, Snapshot, Take, Taken,
    Transactions, Update, Upkeep, WaitPolicy, async_trait, duration_to_ticks, for_consumers, from_ticks, input,
    operators, propagate_traces, store, to_ticks, try_tables, uuid,
};
