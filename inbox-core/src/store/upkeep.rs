//! [`Upkeep`], and the types for records and purges.

use std::num::NonZeroU32;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;

use crate::{
    ConsumerGroup, Error, ErrorKind, Fingerprint, Health, InboxStore, Key, MessageId, Processed, Result, SchemaVersion,
    SetupProgress, to_ticks,
};
#[cfg(doc)]
use crate::{Pending, PendingState};

/// Creates and checks the store's table, and finds and deletes records.
///
/// If the table is missing, the methods that read it return [`ErrorKind::Schema`], with a text that mentions `setup`.
#[async_trait]
pub trait Upkeep: InboxStore {
    /// Creates the store's table if it does not exist, and migrates data of an older [`SchemaVersion`]. Applications
    /// call this at every start, even from several processes at once. An interrupted migration continues at the next call.
    /// All stored data stays.
    ///
    /// # Errors
    ///
    /// Implementations return [`ErrorKind::Denied`] if the database user lacks privileges, and [`ErrorKind::Schema`] if
    /// an incompatible table exists. The message of a `Denied` error contains the SQL to run as a privileged user.
    async fn setup(&self) -> Result<()>;

    /// Like [`setup`](Self::setup), but calls `progress` during a migration. The default implementation reports nothing.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`setup`](Self::setup).
    async fn setup_with_progress(&self, progress: &(dyn Fn(SetupProgress) + Send + Sync)) -> Result<()> {
        let _ = progress;
        self.setup().await
    }

    /// Returns the format of the stored data. `None` means that the store is not set up, or that it has no versions,
    /// which is what the default implementation returns.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn schema_version(&self) -> Result<Option<SchemaVersion>> {
        Ok(None)
    }

    /// Makes the group's records last at least `retention`, including those that exist already.
    ///
    /// Only a store that deletes records by itself needs this method. The default implementation does nothing.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn keep_records_for(&self, group: &ConsumerGroup, retention: Duration) -> Result<()> {
        let _ = (group, retention);
        Ok(())
    }

    /// Checks that messages can be claimed, and that the database's settings do not break [the exactly-once
    /// guarantee](crate#the-guarantee). Changes nothing.
    ///
    /// The default implementation only looks up a record. Override it if server settings can break the guarantee.
    ///
    /// # Errors
    ///
    /// Returns an error only if the check itself is impossible, for example [`ErrorKind::Unavailable`]. Problems that
    /// the check finds are in the returned [`Health`].
    async fn check(&self) -> Result<Health> {
        let mut health = Health::new();
        // Whether this record exists does not matter.
        let any = Key::new(ConsumerGroup::new("check")?, MessageId::MAX);
        match self.find(&any).await {
            Err(error) if error.kind() == ErrorKind::Schema => {
                health.fault(error.to_string(), "messages cannot be claimed until this is fixed");
            }
            found => drop(found?),
        }
        Ok(health)
    }

    /// Returns the committed record of `key`, or `None` if there is no record.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn find(&self, key: &Key) -> Result<Option<Record>>;

    /// Deletes the record of `key`, so that the next delivery of the message is processed again. Returns `false` if
    /// there was no record.
    ///
    /// Does not delete the record of a [pending message](Pending), unless the message was
    /// [discarded](crate::PendingState::Discarded). In this case, deletes both the record and the message.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn forget(&self, key: &Key) -> Result<bool>;

    /// Runs **one step** of a purge: deletes at most [`Purge::step`] records that are older than [`Purge::older_than`]
    /// by the store's clock, and returns whether there may be more. [`Inbox::purge`](crate::Inbox::purge) calls this
    /// method repeatedly.
    ///
    /// Does not delete the records of [pending messages](Pending), unless a message was
    /// [discarded](crate::PendingState::Discarded) that long ago. In this case, deletes the message before its record,
    /// or both together. Also deletes leases that ended that long ago.
    ///
    /// A step should cost the same however many records it has to keep. So if the caller
    /// [follows cursors](Purge::follows_cursors), a store may look at a limited number, and say where the next step continues.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn purge(&self, purge: &Purge) -> Result<Purged>;

    /// Counts the records of a group that a [purge](Self::purge) would delete now.
    ///
    /// The default implementation returns [`ErrorKind::Unsupported`].
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn count_old(&self, group: &ConsumerGroup, older_than: Duration) -> Result<u64> {
        let _ = (group, older_than);
        Err(Error::new(
            ErrorKind::Unsupported,
            "this store cannot count old records",
        ))
    }

    /// Returns the ages of the group's oldest and newest record, by the store's clock. Implementations should be fast,
    /// however many records there are.
    ///
    /// With this method, a consumer purges from its start, and reports the age of the oldest record. The default
    /// implementation returns [`ErrorKind::Unsupported`].
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn record_ages(&self, group: &ConsumerGroup) -> Result<RecordAges> {
        let _ = group;
        Err(Error::new(
            ErrorKind::Unsupported,
            "this store cannot tell the ages of its records",
        ))
    }

    /// Returns only [`RecordAges::newest`]. A consumer waits for it at its start, so override this method if the oldest record
    /// takes longer to find. The default implementation calls [`record_ages`](Self::record_ages).
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`record_ages`](Self::record_ages).
    async fn newest_record_age(&self, group: &ConsumerGroup) -> Result<Duration> {
        Ok(self.record_ages(group).await?.newest)
    }

    /// Returns the groups that have records or pending messages, in alphabetical order or that of their bytes.
    /// Implementations should be fast, however many records there are, and leave out the
    /// [internal](ConsumerGroup::is_internal) group.
    ///
    /// The command-line tool and the web page need this method and [`count_records`](Self::count_records). The default
    /// implementations return [`ErrorKind::Unsupported`].
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn groups(&self) -> Result<Vec<ConsumerGroup>> {
        Err(Error::new(ErrorKind::Unsupported, "this store cannot list its groups"))
    }

    /// Counts the records of a group. If this would take longer than about a second, implementations return estimates.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn count_records(&self, group: &ConsumerGroup) -> Result<RecordCounts> {
        let _ = group;
        Err(Error::new(
            ErrorKind::Unsupported,
            "this store cannot count its records",
        ))
    }
}

/// A committed record of a processed message.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Record {
    /// The message id and the consumer group.
    pub key: Key,
    /// The time of the claim, by the store's clock. If the message was retried from the store, the time of the attempt
    /// that succeeded. `None` if another program wrote the record without a time.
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
    /// The age of the oldest record that has no [pending message](Pending), which would keep it from a purge.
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

    /// Continues [`per_minute`](Self::per_minute) with the average, for stores that count only the newest records.
    pub fn continue_average(&mut self) {
        // The last two minutes are incomplete, because the count ends within a minute of the clock, and that overlaps with
        // two of these minutes.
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

/// Selects the records to delete.
///
/// ```
/// use std::time::Duration;
/// use inbox_core::Purge;
///
/// let older_than_a_week = Purge::older_than(Duration::from_secs(7 * 24 * 60 * 60));
/// # let _ = older_than_a_week;
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Purge {
    /// Delete records that are older than this, by the store's clock. A record's age counts from
    /// [`Record::processed_at`], or from when the message was [discarded](PendingState::Discarded).
    ///
    /// **Keep records for longer than a message can arrive again.** If its record is deleted, the next delivery is processed
    /// again. [Checkpoints](crate::Checkpoint) cover replays of a log, but not a producer's second copy.
    pub older_than: Duration,
    /// Delete only this group's records. If this is `None`, [`Inbox::purge_with`](crate::Inbox::purge_with) deletes the
    /// records of the inbox's own group, and [`Upkeep::purge`] those of all groups.
    pub group: Option<ConsumerGroup>,
    /// The maximum number of records to delete in one step. The default is 1,000. Unless you choose one, a
    /// [background purge](crate::Inbox::purge_every) that is behind raises it.
    pub step: NonZeroU32,
    /// The [cursor](Purged::cursor) that the previous step returned, or `None` in the first step.
    pub cursor: Option<PurgeCursor>,
    /// Whether the caller passes cursors on, as [`Inbox`](crate::Inbox) does. Otherwise, a step must look until it has found
    /// records to delete, or the caller would repeat it for ever.
    pub follows_cursors: bool,
    pub(crate) everything: bool,
    is_step_chosen: bool,
}

/// Where the next step of a purge continues. Only the store that has created it knows what the numbers mean.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PurgeCursor {
    /// Such as the time of the last record that the step has looked at.
    pub time: i64,
    /// Such as its id.
    pub position: u128,
}

impl Purge {
    const DEFAULT_STEP: NonZeroU32 = NonZeroU32::new(1_000).unwrap();

    /// Selects records that are older than this.
    pub const fn older_than(older_than: Duration) -> Self {
        Self {
            older_than,
            group: None,
            step: Self::DEFAULT_STEP,
            cursor: None,
            follows_cursors: false,
            everything: false,
            is_step_chosen: false,
        }
    }

    /// Selects all records, whatever their age. [`Inbox::purge_with`](crate::Inbox::purge_with) also resets the group's
    /// checkpoints. Redelivered messages are then processed again.
    pub const fn everything() -> Self {
        let mut purge = Self::older_than(Duration::ZERO);
        purge.everything = true;
        purge
    }

    /// Selects only this group's records.
    #[must_use]
    pub fn of_group(mut self, group: ConsumerGroup) -> Self {
        self.group = Some(group);
        self
    }

    /// Sets the maximum number of records to delete in one step.
    #[must_use]
    pub const fn in_steps_of(mut self, step: NonZeroU32) -> Self {
        self.step = step;
        self.is_step_chosen = true;
        self
    }

    /// Callers can also assign the field.
    pub(crate) fn has_own_step(&self) -> bool {
        self.is_step_chosen || self.step != Self::DEFAULT_STEP
    }

    /// Returns the time before which records are old enough to delete, if the current time is `now`. Returns `None` if
    /// that time cannot be represented, which means that no record is old enough.
    ///
    /// Use this for embedded databases. With a database server, compare with the server's clock instead, for example
    /// with `processed_at < now() - ..`.
    pub fn cutoff(&self, now: SystemTime) -> Option<SystemTime> {
        now.checked_sub(self.older_than)
    }

    /// Like [`cutoff`](Self::cutoff), for stores that keep times as whole ticks since 1970 (see [`to_ticks`]). Returns
    /// `i64::MIN` if no record is old enough.
    pub fn cutoff_in_ticks(&self, now: SystemTime, tick: Duration) -> i64 {
        self.cutoff(now).map_or(i64::MIN, |cutoff| to_ticks(cutoff, tick))
    }

    /// Returns `true` if records of this group are selected.
    pub fn is_of(&self, group: &str) -> bool {
        self.group.as_ref().is_none_or(|asked| asked.as_str() == group)
    }
}

/// The result of a purge, or of one step of a purge.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Purged {
    /// The number of deleted records.
    pub removed: u64,
    /// Whether there may be more records to delete.
    pub more: bool,
    /// Where the next step continues, if not at the oldest record.
    pub cursor: Option<PurgeCursor>,
}

impl Purged {
    /// Creates a result.
    pub const fn new(removed: u64, more: bool) -> Self {
        Self {
            removed,
            more,
            cursor: None,
        }
    }

    /// Says where the next step continues.
    #[must_use]
    pub const fn continued_at(mut self, cursor: PurgeCursor) -> Self {
        self.cursor = Some(cursor);
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cutoff_is_that_long_ago() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(100);
        let cutoff = |older_than| Purge::older_than(older_than).cutoff(now);
        assert_eq!(cutoff(Duration::ZERO), Some(now));
        let cut = SystemTime::UNIX_EPOCH + Duration::from_secs(60);
        assert_eq!(cutoff(Duration::from_secs(40)), Some(cut));
        assert_eq!(cutoff(Duration::MAX), None);

        let in_millis = |older_than| Purge::older_than(older_than).cutoff_in_ticks(now, Duration::from_millis(1));
        assert_eq!(in_millis(Duration::from_secs(40)), 60_000);
        // Rounded down, as the times of records are, so that a record from the same tick is kept.
        assert_eq!(in_millis(Duration::from_nanos(1)), 99_999);
        assert_eq!(in_millis(Duration::MAX), i64::MIN);
    }

    #[test]
    fn group_filter_compares_whole_names() {
        let all = Purge::everything();
        assert!(all.is_of("billing"));
        let billing = all.of_group("billing".try_into().unwrap());
        assert!(billing.is_of("billing"));
        assert!(!billing.is_of("Billing") && !billing.is_of("billing2") && !billing.is_of(""));
    }
}
