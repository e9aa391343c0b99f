//! [`Upkeep`], the maintenance trait: sets up and checks a store's tables, and finds and deletes records.

use std::time::Duration;

use async_trait::async_trait;

use super::InboxStore;
use super::types::{Health, Purge, Purged, Record, RecordAges, RecordCounts, SchemaVersion, SetupProgress};
#[cfg(doc)]
use crate::Pending;
use crate::error::{Error, ErrorKind, Result};
use crate::message::{ConsumerGroup, Key, MessageId};

/// Creates and checks the store's table, and finds and deletes records.
///
/// If the table is missing, methods that read it return [`ErrorKind::Schema`] with a message that mentions `setup`.
/// Before [`setup`](Self::setup) has run, claims and all reads must either work or return that error.
///
/// Some databases create a missing table on the first write, but without the indexes that the store needs. A store for
/// such a database must check for its indexes before first use.
#[async_trait]
pub trait Upkeep: InboxStore {
    /// Creates the store's table if it does not exist, and migrates data from an older [`SchemaVersion`].
    ///
    /// Applications call this on every start, possibly from several processes at once. An interrupted migration must
    /// resume on the next call. All stored data must be preserved.
    ///
    /// Migrate here whenever the data format changes, and reject other formats in [`check`](Self::check) and
    /// [`Transactions::ready`](crate::Transactions::ready).
    ///
    /// # Errors
    ///
    /// Implementations return [`ErrorKind::Denied`] if the database user lacks privileges, and [`ErrorKind::Schema`] if
    /// an incompatible table exists. The message of a `Denied` error contains the SQL to run as a privileged user.
    async fn setup(&self) -> Result<()>;

    /// Like [`setup`](Self::setup), but calls `progress` during a migration. The default implementation reports
    /// nothing.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`setup`](Self::setup).
    async fn setup_with_progress(&self, progress: &(dyn Fn(SetupProgress) + Send + Sync)) -> Result<()> {
        let _ = progress;
        self.setup().await
    }

    /// Returns the schema version of the stored data, or `None` if the store is not set up or does not version its
    /// schema. The default implementation returns `None`.
    ///
    /// # Errors
    ///
    /// Returns driver errors.
    async fn schema_version(&self) -> Result<Option<SchemaVersion>> {
        Ok(None)
    }

    /// Makes the group's records, including existing ones, expire once they are older than `retention`. A record that
    /// is set to expire later keeps its expiry time, and the record of a [pending message](Pending) never expires.
    ///
    /// Only a store that can delete records automatically needs this method. The default implementation does nothing.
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
    /// The default implementation only looks up a record. Override it if server settings can break the guarantee, and
    /// call [`InboxStore::check_durability`]. An override should:
    ///
    /// - Say in each finding how to fix the problem. The conformance test suite cannot check this for you.
    /// - Return in well under two seconds, which is the timeout of [`Inbox::check`](crate::Inbox::check).
    ///
    /// # Errors
    ///
    /// Returns an error only if the check cannot run, for example [`ErrorKind::Unavailable`]. Problems that the check
    /// finds are reported in the returned [`Health`].
    async fn check(&self) -> Result<Health> {
        let mut health = Health::new();
        // The lookup only tests that the table is readable, so the record need not exist.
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
    /// Does not delete the records of [pending messages](Pending), unless the message was
    /// [discarded](crate::PendingState::Discarded) more than `older_than` ago. In that case, deletes the message before
    /// its record, or both atomically. Also deletes leases that ended more than `older_than` ago.
    ///
    /// # Cursors
    ///
    /// Many old records may have to be kept, and a step should not get slower by scanning past them again and again. If
    /// the caller [follows cursors](Purge::follows_cursors), a store may therefore paginate:
    ///
    /// 1. Examine at most [`Purge::step`] records in index order.
    /// 2. Return the position of the last examined record with [`Purged::continued_at`].
    /// 3. In the next step, resume from that position, which arrives as [`Purge::cursor`].
    ///
    /// A cursor holds an id as well as a time, because many records can share a timestamp. A cursor has no field for a
    /// group. A purge of all groups may therefore return no cursor, and work through the groups one by one.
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

    /// Returns the ages of the group's oldest and newest records, by the store's clock. Implementations should be fast
    /// regardless of the number of records.
    ///
    /// Consumers report the oldest age as a metric. They need the newest age to decide which records are safe to purge
    /// right after startup. The default implementation returns [`ErrorKind::Unsupported`].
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

    /// Returns only [`RecordAges::newest`].
    ///
    /// Consumer startup waits for this call, so override it if the oldest record is slower to find than the newest. The
    /// default implementation calls [`record_ages`](Self::record_ages).
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`record_ages`](Self::record_ages).
    async fn newest_record_age(&self, group: &ConsumerGroup) -> Result<Duration> {
        Ok(self.record_ages(group).await?.newest)
    }

    /// Returns the groups that have records or pending messages, sorted alphabetically or bytewise.
    ///
    /// Implementations should be fast regardless of the number of records. They should omit the
    /// [internal](ConsumerGroup::is_internal) group, in which consumers keep their own leases, such as for leader
    /// election.
    ///
    /// The CLI and the web UI need this method and [`count_records`](Self::count_records). The default implementations
    /// return [`ErrorKind::Unsupported`].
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
