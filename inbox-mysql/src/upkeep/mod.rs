//! Finds, counts and deletes records.

use std::time::Duration;

use inbox_core::store::internal::purge_in_steps;
use inbox_core::{
    ConsumerGroup, Health, Key, Purge, Purged, Record, RecordAges, RecordCounts, Result, SchemaVersion, SetupProgress,
    Transactions, Upkeep, async_trait, duration_to_micros, from_ticks,
};
use sqlx::Row;

use crate::claim::find_records;
use crate::script::{get, parse};
use crate::sql::{ReadLock, grouped, keyed, query};
use crate::store::{MySqlInbox, repeat_after_conflict};
use crate::tx::MySqlTx;
use crate::{check, error, purge, unfinished};

/// The number of records that the server can count in much less than a second.
const MAX_COUNT: u64 = 200_000;

impl MySqlInbox {
    async fn delete_record(&self, key: &Key) -> Result<bool> {
        let (group, id) = (key.group(), key.id().as_uuid());
        let mut tx = self.begin_own().await?;
        tx.change(keyed(&self.sql.pending.forget_discarded, key)).await?;
        let found = find_records(&mut tx.conn, &self.sql.records, group, &[id], ReadLock::Exclusive).await?;
        let deleted = tx.script(vec![self.sql.records.delete(group, id)]).await?.changed;
        unfinished::dismiss_at(&mut tx, &self.sql.records, &unfinished::times(found.records.values())).await?;
        self.commit(tx).await?;
        Ok(deleted == [1])
    }

    /// Returns the server's estimate of the number of records in a group.
    async fn estimate(&self, tx: &mut MySqlTx, group: &ConsumerGroup) -> Result<u64> {
        let plan = tx.script(vec![self.sql.records.estimate(group)]).await?;
        // MySQL returns a number, and MariaDB a text.
        let rows: sqlx::Result<String> = plan.rows[0].try_get_unchecked("rows");
        Ok(rows.map_err(error::of_statement)?.parse().unwrap_or_default())
    }

    async fn count(&self, tx: &mut MySqlTx, group: &ConsumerGroup) -> Result<RecordCounts> {
        let mut counts = RecordCounts::default();
        let count = grouped(&self.sql.records.count, group).bind(MAX_COUNT);
        for row in &tx.rows(count).await? {
            let (age, count): (i64, i64) = (get(row, 0)?, get(row, 1)?);
            counts.total += count.unsigned_abs();
            counts.add_minute(age.max(0).unsigned_abs(), count.unsigned_abs());
        }
        if counts.total == MAX_COUNT {
            counts.is_estimate = true;
            counts.total = self.estimate(tx, group).await?.max(MAX_COUNT);
            counts.continue_average();
        }
        let oldest = grouped(&self.sql.records.oldest, group);
        let oldest: Option<i64> = get(&tx.rows(oldest).await?[0], 0)?;
        counts.oldest = oldest.and_then(|oldest| from_ticks(oldest, Duration::from_micros(1)));
        Ok(counts)
    }
}

#[async_trait]
impl Upkeep for MySqlInbox {
    /// Creates the tables if they do not exist, and migrates older ones. Then tries a claim, to report existing tables
    /// that are not suitable. It is no error if only the table of checkpoints cannot be created: [`check`](Self::check)
    /// warns of that.
    ///
    /// A migration changes only the table of pending messages. If other transactions keep that table in use for a
    /// minute, it fails with [`ErrorKind::Busy`](inbox_core::ErrorKind::Busy).
    async fn setup(&self) -> Result<()> {
        self.set_up(&|_| {}).await
    }

    async fn setup_with_progress(&self, progress: &(dyn Fn(SetupProgress) + Send + Sync)) -> Result<()> {
        self.set_up(progress).await
    }

    async fn schema_version(&self) -> Result<Option<SchemaVersion>> {
        repeat_after_conflict(|| async {
            let mut tx = self.begin_own().await?;
            let version = self.read_version(&mut tx).await?;
            self.rollback(tx).await?;
            Ok(version)
        })
        .await
    }

    /// Tries a claim and rolls it back. Also reports settings with which a crash or a failover can lose committed data,
    /// tables of the database that do not take part in transactions, missing privileges, and
    /// [unfinished](inbox_core::Processed::is_unfinished) messages.
    async fn check(&self) -> Result<Health> {
        check::check(self).await
    }

    async fn find(&self, key: &Key) -> Result<Option<Record>> {
        let (group, id) = (key.group(), key.id().as_uuid());
        let mut tx = self.begin_own().await?;
        let found = find_records(&mut tx.conn, &self.sql.records, group, &[id], ReadLock::None).await?;
        self.rollback(tx).await?;
        Ok(found
            .records
            .get(&id)
            .map(|processed| Record::new(key.clone(), *processed)))
    }

    async fn forget(&self, key: &Key) -> Result<bool> {
        // Deleting would wait for a consumer that is processing the message.
        if self.find(key).await?.is_none() || self.is_leased(key).await? {
            return Ok(false);
        }
        repeat_after_conflict(|| self.delete_record(key)).await
    }

    async fn purge(&self, purge: &Purge) -> Result<Purged> {
        purge_in_steps(self, purge, |group, cursor| async move {
            purge::step(self, &group, purge, cursor).await
        })
        .await
    }

    async fn record_ages(&self, group: &ConsumerGroup) -> Result<RecordAges> {
        let mut tx = self.begin_own().await?;
        let rows = tx.script(vec![self.sql.old.ages(group)]).await?.rows;
        self.rollback(tx).await?;
        let age = |column| -> Result<Duration> {
            let micros: Option<i64> = parse(&rows[0], column)?;
            Ok(Duration::from_micros(micros.unwrap_or(0).max(0).unsigned_abs()))
        };
        Ok(RecordAges::new(age(0)?, age(1)?))
    }

    async fn count_old(&self, group: &ConsumerGroup, older_than: Duration) -> Result<u64> {
        let age = duration_to_micros(older_than);
        let count = grouped(&self.sql.records.count_old, group).bind(age).bind(age);
        Ok(get::<i64>(&self.read(count).await?[0], 0)?.unsigned_abs())
    }

    async fn groups(&self) -> Result<Vec<ConsumerGroup>> {
        let rows = self.read(query(&self.sql.records.groups)).await?;
        let names: Vec<Vec<u8>> = rows.iter().map(|row| get(row, 0)).collect::<Result<_>>()?;
        // Other programs may have written names that are not valid here.
        let names = names.into_iter().filter_map(|name| String::from_utf8(name).ok());
        let groups = names.filter_map(|name| ConsumerGroup::new(name).ok());
        Ok(groups.filter(|group| !group.is_internal()).collect())
    }

    /// Counts exactly if the group has at most 200,000 records.
    async fn count_records(&self, group: &ConsumerGroup) -> Result<RecordCounts> {
        let mut tx = self.begin_own().await?;
        let counts = self.count(&mut tx, group).await?;
        self.rollback(tx).await?;
        Ok(counts)
    }
}
