//! [`Purge`], which selects the records to delete, and [`Purged`], the result.

use std::num::NonZeroU32;
use std::time::{Duration, SystemTime};

use crate::message::ConsumerGroup;
use crate::store::to_ticks;
#[cfg(doc)]
use crate::{PendingState, Record, Upkeep};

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
#[allow(clippy::struct_excessive_bools, reason = "the options are independent")]
pub struct Purge {
    /// Delete records that are older than this, by the store's clock. A record's age counts from
    /// [`Record::processed_at`], or from when the message was [discarded](PendingState::Discarded).
    ///
    /// **Keep records for longer than a message can take to arrive again.** Once the record is deleted, the next
    /// delivery is processed again.
    ///
    /// With [checkpoints](crate::Checkpoint), which store the offsets that a group has finished, a replayed log is
    /// skipped even without records. Checkpoints do not help if a producer publishes the message a second time.
    pub older_than: Duration,
    /// Delete only this group's records. If this is `None`, [`Inbox::purge_with`](crate::Inbox::purge_with) deletes the
    /// records of the inbox's own group, and [`Upkeep::purge`] deletes the records of all groups.
    pub group: Option<ConsumerGroup>,
    /// The maximum number of records to delete in one step. The default is 1,000. Unless you set a step size, a
    /// [background purge](crate::Inbox::purge_every) uses larger steps when it falls behind.
    pub step: NonZeroU32,
    /// The [cursor](Purged::cursor) that the previous step returned, or `None` in the first step.
    pub cursor: Option<PurgeCursor>,
    /// Whether the caller passes each step's cursor to the next step, as [`Inbox`](crate::Inbox) does.
    ///
    /// If `false`, every step starts again at the oldest record. A step must then keep scanning until it finds records
    /// to delete. If it gave up earlier, the caller would scan the same records forever.
    pub follows_cursors: bool,
    /// Whether this is a [background purge](crate::Inbox::purge_every), which calls [`Upkeep::keep_records_for`] before
    /// each run. A store that then expires the records itself has nothing left to delete.
    pub is_periodic: bool,
    pub(crate) everything: bool,
    is_step_chosen: bool,
}

/// The point at which the next purge step resumes. The fields are opaque to everyone but the store that created the
/// cursor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PurgeCursor {
    /// A store-defined time, such as the timestamp of the last record that the step examined.
    pub time: i64,
    /// A store-defined position, such as the id of the last record that the step examined.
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
            is_periodic: false,
            everything: false,
            is_step_chosen: false,
        }
    }

    /// Selects all records, whatever their age, so that redelivered messages are processed again.
    ///
    /// [`Inbox::purge_with`](crate::Inbox::purge_with) also resets the group's checkpoints (its stored offsets), which
    /// would otherwise make consumers skip those messages.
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

    /// Returns whether the caller set the step size, either with `in_steps_of` or by assigning to `step`.
    pub(crate) fn has_custom_step(&self) -> bool {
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

    /// Like [`cutoff`](Self::cutoff), but returns the time as a number of `tick`s since 1970, such as Unix milliseconds
    /// (see [`to_ticks`]). Returns `i64::MIN` if no record is old enough.
    pub fn cutoff_in_ticks(&self, now: SystemTime, tick: Duration) -> i64 {
        self.cutoff(now).map_or(i64::MIN, |cutoff| to_ticks(cutoff, tick))
    }

    /// Returns `true` if records of this group are selected.
    pub fn is_of(&self, group: &str) -> bool {
        self.group.as_ref().is_none_or(|selected| selected.as_str() == group)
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
    /// Where the next step resumes, or `None` to start from the oldest record.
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

    /// Sets the cursor at which the next step resumes.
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
        // The exact cutoff is just under 100,000 ms, and is rounded down as record timestamps are. A record stamped
        // 99,999 is not necessarily older than the exact cutoff, so it must be kept.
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
