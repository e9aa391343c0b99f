//! [`Record`], and statistics about a group's records.

use std::time::{Duration, SystemTime};

use crate::claim::Processed;
use crate::message::{Fingerprint, Key};
#[cfg(doc)]
use crate::{Pending, Upkeep};

/// A committed record of a processed message.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Record {
    /// The message id and the consumer group.
    pub key: Key,
    /// The time of the claim, by the store's clock. If the message was retried from the store, the time of the attempt
    /// that succeeded. `None` if another application wrote the record without a timestamp.
    pub processed_at: Option<SystemTime>,
    /// The payload's fingerprint, if the message was claimed with one.
    pub fingerprint: Option<Fingerprint>,
}

impl Record {
    /// Creates a record for `key`.
    pub const fn new(key: Key, processed: Processed) -> Self {
        Self {
            key,
            processed_at: processed.at,
            fingerprint: processed.fingerprint,
        }
    }
}

/// The result of [`Upkeep::record_ages`]. Both ages are zero if there are no records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct RecordAges {
    /// The age of the oldest record without a [pending message](Pending). Records with a pending message are ignored
    /// because purges skip them.
    pub oldest: Duration,
    /// The age of the newest record.
    pub newest: Duration,
}

impl RecordAges {
    /// Creates a result.
    pub const fn new(oldest: Duration, newest: Duration) -> Self {
        Self { oldest, newest }
    }
}

/// The number of records of a group, in total and for each of the last 60 minutes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecordCounts {
    /// All records, including those of [pending messages](crate::Pending).
    pub total: u64,
    /// The number of records from each of the last 60 minutes, newest first. The first number counts the last 60
    /// seconds.
    pub per_minute: [u64; 60],
    /// The time of the oldest record.
    pub oldest: Option<SystemTime>,
    /// Whether the numbers are estimates, because there are too many records to count them.
    pub is_estimate: bool,
}

impl RecordCounts {
    /// Counts a record that was processed at the time `at`, if the current time is `now`.
    pub fn add(&mut self, at: SystemTime, now: SystemTime) {
        self.total += 1;
        self.oldest = Some(self.oldest.map_or(at, |oldest| oldest.min(at)));
        self.add_minute(now.duration_since(at).unwrap_or_default().as_secs() / 60, 1);
    }

    /// Adds records to [`per_minute`](Self::per_minute) that were processed `age` minutes ago.
    pub fn add_minute(&mut self, age: u64, records: u64) {
        let minute = usize::try_from(age).unwrap_or(usize::MAX);
        if let Some(count) = self.per_minute.get_mut(minute) {
            *count += records;
        }
    }

    /// Fills the older entries of [`per_minute`](Self::per_minute) with the average of the fully counted minutes. For
    /// stores that count only the newest records.
    pub fn continue_average(&mut self) {
        // Treat the two oldest counted buckets as incomplete. The store's count stops somewhere within a wall-clock
        // minute, which overlaps two buckets because buckets are measured back from now.
        let last = self.per_minute.iter().rposition(|count| *count > 0).unwrap_or(0);
        let complete = last.saturating_sub(1).max(1);
        let average = self.per_minute[..complete].iter().sum::<u64>() / complete as u64;
        self.per_minute[complete..].fill(average);
    }
}

impl Default for RecordCounts {
    /// No records.
    fn default() -> Self {
        Self {
            total: 0,
            per_minute: [0; 60],
            oldest: None,
            is_estimate: false,
        }
    }
}
