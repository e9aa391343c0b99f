//! [`Checkpoints`], the trait for stores that keep checkpoints.

use std::collections::BTreeMap;
use std::time::SystemTime;

use async_trait::async_trait;

use crate::error::Result;
use crate::message::{ConsumerGroup, Key, MessageId};
#[cfg(doc)]
use crate::{Checkpoint, ErrorKind, Inbox, InboxStore, Upkeep};

/// A prefix that matches no row of the checkpoint table. Every read of that table also returns the store's current
/// time, so reading this prefix fetches only the time.
pub(crate) const CLOCK_PREFIX: &str = "clock";

/// A store that keeps [checkpoints](Checkpoint), which track a consumer group's progress through a broker's log. Return
/// it from [`InboxStore::checkpoints`].
///
/// The store provides a table of opaque text values, keyed by consumer group and row name. A name has at most 64
/// characters from `a-z`, `0-9`, `-` and `/`. A value is ASCII JSON of less than 64 KiB. Every write is a
/// compare-and-swap, or *swap* for short.
///
/// The trait also has three methods that work on the messages' deduplication records.
///
/// # Rules
///
/// 1. **One history.** A backup or replica that contains a row must also contain every commit made before that row was
///    written. Keep the rows in the same database as the records for this reason. Row writes need not be as durable as
///    a commit.
/// 2. **One winner.** If several swaps expect the same value, at most one succeeds.
/// 3. **Lost commits change the timeline**, if a client could otherwise miss the loss. The
///    [timeline](CheckpointRows::timeline) is a value that every read returns, such as the server's identity and start
///    time. The conformance suite cannot test this rule, so test it yourself with a restart and a failover.
/// 4. **Only swaps delete rows.** Rows never expire, and a [purge](Upkeep::purge) leaves them alone.
#[async_trait]
pub trait Checkpoints: Send + Sync {
    /// Returns the group's rows whose names begin with `prefix`. Must read from the primary (the server that accepts
    /// commits). Cancel safe.
    ///
    /// # Errors
    ///
    /// Implementations return [`ErrorKind::Schema`] if the table is missing, and [`ErrorKind::Denied`] if the database
    /// user may not use it. Both errors must say how to fix the problem. After either error, consumers run without
    /// checkpoints, unless they use a feature that needs this table: rate limits or time-ordered message ids.
    async fn read_checkpoints(&self, group: &ConsumerGroup, prefix: &str) -> Result<CheckpointRows>;

    /// Creates, replaces or deletes one row with a compare-and-swap, and commits.
    ///
    /// Returns `false` and changes nothing unless both the row and the [timeline](CheckpointRows::timeline) match the
    /// expected values.
    ///
    /// Both comparisons must run **on the connection that writes**. During a failover, another connection could reach a
    /// different server.
    ///
    /// If the future is dropped, the swap either takes effect completely or not at all.
    ///
    /// # Errors
    ///
    /// Implementations return the same errors as [`read_checkpoints`](Self::read_checkpoints).
    async fn swap_checkpoint(&self, group: &ConsumerGroup, swap: CheckpointSwap<'_>) -> Result<bool>;

    /// Sets a record's timestamp to `new` with a compare-and-swap, and commits. Returns the timestamp as stored.
    ///
    /// Returns `None` and changes nothing unless the record exists and its timestamp is exactly `expected`. Compare
    /// with the timestamp that a claim would report for a [duplicate](crate::Processed::at).
    ///
    /// Consumers call this on two kinds of record:
    ///
    /// - One marker record per group, the [seal](Checkpoint::sealed_at), whose timestamp they keep moving forward. If
    ///   they later find an older timestamp, they know that the records were restored from a backup.
    /// - The record of a message whose id a different message has reused. That record must outlast the duplicates of
    ///   the second message, which would otherwise count as new.
    ///
    /// Implementations can assume that `new` is later than `expected`, and is a whole number of milliseconds.
    ///
    /// Only the timestamp changes. The record keeps its fingerprint, its stored answer and its pending message, and the
    /// record of a pending message still must not expire.
    ///
    /// After the update, the record's age counts from `new`, even for a purge that is already running. Rules 1 (one
    /// history) and 2 (one winner) of this trait also apply to this update. If the future is dropped, the update either
    /// takes effect completely or not at all.
    ///
    /// # Errors
    ///
    /// Implementations return [`ErrorKind::Denied`] if the user may not change records.
    async fn redate_record(&self, key: &Key, expected: SystemTime, new: SystemTime) -> Result<Option<SystemTime>>;

    /// Filters up to 500 ids down to those that may have a record. False positives are allowed, but every id with a
    /// committed record must be returned. Cancel safe.
    ///
    /// To find out whether an old message has a record, a consumer tries to insert the record and then rolls back. This
    /// method is a prefilter: the consumer makes that test only for the returned ids.
    ///
    /// The default implementation returns all ids. Override it with a query if a rolled-back insert leaves cleanup work
    /// behind, such as a dead row to vacuum.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn may_have_records(&self, group: &ConsumerGroup, ids: &[MessageId]) -> Result<Vec<MessageId>> {
        let _ = group;
        Ok(ids.to_vec())
    }

    /// Returns whether the group has processed any message, that is, whether it has a committed record without a
    /// pending message. Cancel safe.
    ///
    /// A consumer calls this before a group starts using time-ordered message ids. A redelivery of a message that was
    /// processed earlier would get a different id, miss its record, and be processed again.
    ///
    /// The call's cost may grow with the group's pending messages, but not with the number of other records.
    ///
    /// # Errors
    ///
    /// Implementations return [`ErrorKind::Unsupported`] if they cannot tell within a few seconds. The consumer then
    /// logs a warning and starts anyway.
    async fn has_processed_messages(&self, group: &ConsumerGroup) -> Result<bool>;

    /// Returns each shard's checkpoints, if this store presents several shards as one to operator tools. The default
    /// implementation returns an empty list, which means that the store is not sharded.
    ///
    /// If the list is not empty, an [`Inbox`] applies these operations to every shard: listing, resetting and releasing
    /// checkpoints, pausing the group, and forgetting messages.
    ///
    /// A shard's [`may_have_records`](Self::may_have_records) should return no false positives. Consumers write a few
    /// marker records to each shard, and the statistics use that method to find and subtract them.
    fn per_shard(&self) -> Vec<Box<dyn Checkpoints + '_>> {
        Vec::new()
    }
}

/// The result of [`Checkpoints::read_checkpoints`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct CheckpointRows {
    /// The row values, keyed by row name.
    pub rows: BTreeMap<String, String>,
    /// The store's current time, from the same clock that timestamps records.
    pub now: SystemTime,
    /// An opaque value that must change whenever the database may have lost a commit, as in a failover. The server's
    /// identity plus its start time is one example.
    ///
    /// A pool or proxy can hide a failover, so a changed timeline is the only sign that consumers get. An unnecessary
    /// change is safe, but makes consumers recheck the latest messages. An embedded database that cannot be replaced
    /// while it is open uses a constant.
    pub timeline: String,
    /// The simulated clock's time, set only by `MemoryInbox`. Tests move that clock on purpose, so the health check
    /// does not compare it with the system clock.
    pub(crate) simulated_time: Option<SystemTime>,
}

impl CheckpointRows {
    /// Creates a result from `(name, value)` pairs.
    pub fn new(rows: impl IntoIterator<Item = (String, String)>, now: SystemTime, timeline: String) -> Self {
        Self {
            rows: rows.into_iter().collect(),
            now,
            timeline,
            simulated_time: None,
        }
    }

    /// Returns the store's time, or `None` if its clock is simulated.
    pub(crate) fn real_time(&self) -> Option<SystemTime> {
        (self.simulated_time != Some(self.now)).then_some(self.now)
    }

    /// Returns a copy that keeps only the rows whose names start with `prefix`, as if the read had used that prefix.
    pub(crate) fn starting_with(&self, prefix: &str) -> Self {
        let rows = self.rows.iter().filter(|(name, _)| name.starts_with(prefix));
        Self {
            rows: rows.map(|(name, text)| (name.clone(), text.clone())).collect(),
            timeline: self.timeline.clone(),
            ..*self
        }
    }

    /// Builds a compare-and-swap that sets the row `name` to `new`, or deletes it if `new` is `None`.
    ///
    /// The swap fails if the row has changed since this read. It also fails if the [`timeline`](Self::timeline) has
    /// changed.
    pub fn swap<'s>(&'s self, name: &'s str, new: Option<&'s str>) -> CheckpointSwap<'s> {
        CheckpointSwap {
            name,
            expected: self.rows.get(name).map(String::as_str),
            new,
            timeline: &self.timeline,
        }
    }
}

/// A compare-and-swap for [`Checkpoints::swap_checkpoint`]. `expected` and `new` always differ, so at least one of them
/// is `Some`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct CheckpointSwap<'s> {
    /// The name of the row.
    pub name: &'s str,
    /// The value that the row must have, byte for byte, or `None` if the row must not exist.
    pub expected: Option<&'s str>,
    /// The new value, or `None` to delete the row.
    pub new: Option<&'s str>,
    /// The [timeline](CheckpointRows::timeline) that the database must still have.
    pub timeline: &'s str,
}
