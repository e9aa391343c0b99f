//! [`Checkpoints`], the trait for stores that keep checkpoints.

use std::collections::BTreeMap;
use std::time::SystemTime;

use async_trait::async_trait;

use crate::error::{Error, ErrorKind, Result};
use crate::message::{ConsumerGroup, Key, MessageId};
#[cfg(doc)]
use crate::{Checkpoint, Inbox, InboxStore, Upkeep};

/// A prefix that no row has. A read of it returns only the store's time.
pub(crate) const CLOCK_PREFIX: &str = "clock";

/// A store that keeps [checkpoints](Checkpoint). Return it from [`InboxStore::checkpoints`].
///
/// It is a table of texts by group and name, which the store does not interpret. A name has at most 64 characters of
/// `a-z`, `0-9`, `-` and `/`. A text is JSON in ASCII, of less than 64 KiB. Three more methods concern records.
///
/// # Rules
///
/// 1. **One history.** A backup or replica that has a row also has every commit from before the row was written. So
///    keep the rows in the same database as the records. They need not be as durable as a commit.
/// 2. **One winner.** Of several swaps that expect the same text, at most one succeeds.
/// 3. **Lost commits change the timeline**, if a client could miss them otherwise. See [`CheckpointRows::timeline`].
/// 4. **Nothing else deletes rows**: no [purge](Upkeep::purge), and no expiry.
#[async_trait]
pub trait Checkpoints: Send + Sync {
    /// Returns the group's rows whose names begin with `prefix`, from the server that takes the commits. Cancel safe.
    ///
    /// # Errors
    ///
    /// Implementations return [`ErrorKind::Schema`] if the table is missing, and [`ErrorKind::Denied`] if the user may
    /// not use it. Both say what to do. Consumers then work without checkpoints, unless they have rate limits or
    /// ordered ids.
    async fn read_checkpoints(&self, group: &ConsumerGroup, prefix: &str) -> Result<CheckpointRows>;

    /// Creates, replaces or deletes one row, and commits. Returns `false`, and changes nothing, unless both the row and
    /// the timeline are as expected. Both are compared **on the connection that writes**.
    ///
    /// If the future is dropped, the row is either changed or not.
    ///
    /// # Errors
    ///
    /// Implementations return the same errors as [`read_checkpoints`](Self::read_checkpoints).
    async fn swap_checkpoint(&self, group: &ConsumerGroup, swap: CheckpointSwap<'_>) -> Result<bool>;

    /// Gives a record the time `new`, and commits. Returns the time that it has then. Returns `None`, and changes
    /// nothing, unless the record exists, and has exactly the time `expected`, as a [duplicate](crate::Processed::at)
    /// reports it.
    ///
    /// Consumers do this to the group's [seal](Checkpoint::sealed_at), which has no fingerprint, answer or pending
    /// message. `new` is later than `expected`, and a whole millisecond. The record's age then counts from it. The
    /// rules 1 and 2 also hold for this change. If the future is dropped, the time is either changed or not.
    ///
    /// # Errors
    ///
    /// Implementations return [`ErrorKind::Denied`] if the user may not change records.
    async fn redate_record(&self, key: &Key, expected: SystemTime, new: SystemTime) -> Result<Option<SystemTime>>;

    /// Returns those of up to 500 ids that may have a record. It leaves out none that has a committed one. Cancel safe.
    ///
    /// Consumers look up old messages by claims that they roll back, but only those with these ids. The default
    /// implementation returns all. Replace it with a query if such a claim leaves work behind, such as a dead row.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn may_have_records(&self, group: &ConsumerGroup, ids: &[MessageId]) -> Result<Vec<MessageId>> {
        let _ = group;
        Ok(ids.to_vec())
    }

    /// Returns whether the group has a committed record without a pending message. Cancel safe.
    ///
    /// A consumer asks before a group begins with ordered ids, by which it would not recognize such a record. The time
    /// of a call may grow with the group's pending messages, but not with the other records.
    ///
    /// # Errors
    ///
    /// Implementations return [`ErrorKind::Unsupported`] if they cannot tell within a few seconds, as the default
    /// implementation always does. The consumer then warns, and starts.
    async fn has_processed_messages(&self, group: &ConsumerGroup) -> Result<bool> {
        let _ = group;
        Err(Error::new(
            ErrorKind::Unsupported,
            "this store cannot tell whether a group has processed messages",
        ))
    }

    /// Returns the checkpoints of each shard, if this store joins several for operators. The default implementation
    /// returns none, which means that the store has no shards.
    ///
    /// An [`Inbox`] then lists, resets, releases, pauses and forgets in each of them. Its statistics find a shard's
    /// canaries and seal with [`may_have_records`](Self::may_have_records), which should therefore be exact.
    fn per_shard(&self) -> Vec<Box<dyn Checkpoints + '_>> {
        Vec::new()
    }
}

/// The result of [`Checkpoints::read_checkpoints`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct CheckpointRows {
    /// The texts by their names.
    pub rows: BTreeMap<String, String>,
    /// The time by the clock that also dates the records.
    pub now: SystemTime,
    /// Stays the same for as long as the database cannot have lost a commit: for example, the server's identity and the
    /// time of its start.
    ///
    /// A pool or proxy can hide a failover, so this is the only sign of it. A needless change costs a second look at
    /// the latest messages. An embedded database that cannot be replaced while it is open uses a constant.
    pub timeline: String,
    /// The time of a `MemoryInbox`. Tests move it on purpose, so a check does not compare it with the machine's.
    pub(crate) simulated_time: Option<SystemTime>,
}

impl CheckpointRows {
    /// Creates a result from pairs of a name and a text.
    pub fn new(rows: impl IntoIterator<Item = (String, String)>, now: SystemTime, timeline: String) -> Self {
        Self {
            rows: rows.into_iter().collect(),
            now,
            timeline,
            simulated_time: None,
        }
    }

    /// Returns the time, unless it is simulated.
    pub(crate) fn real_time(&self) -> Option<SystemTime> {
        (self.simulated_time != Some(self.now)).then_some(self.now)
    }

    /// Returns what a read with a longer prefix would have found.
    pub(crate) fn starting_with(&self, prefix: &str) -> Self {
        let rows = self.rows.iter().filter(|(name, _)| name.starts_with(prefix));
        Self {
            rows: rows.map(|(name, text)| (name.clone(), text.clone())).collect(),
            timeline: self.timeline.clone(),
            ..*self
        }
    }

    /// Returns the swap that gives a row the text `new`, or deletes it, if nothing has changed since this read.
    pub fn swap<'s>(&'s self, name: &'s str, new: Option<&'s str>) -> CheckpointSwap<'s> {
        CheckpointSwap {
            name,
            expected: self.rows.get(name).map(String::as_str),
            new,
            timeline: &self.timeline,
        }
    }
}

/// A change for [`Checkpoints::swap_checkpoint`]. At least one of `expected` and `new` is a text, and the two differ.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct CheckpointSwap<'s> {
    /// The name of the row.
    pub name: &'s str,
    /// The text that the row must have, byte for byte, or `None` if there must be no row.
    pub expected: Option<&'s str>,
    /// The new text, or `None` to delete the row.
    pub new: Option<&'s str>,
    /// The [timeline](CheckpointRows::timeline) that the database must have.
    pub timeline: &'s str,
}
