//! Finds, counts and deletes records.

use std::time::Duration;

use inbox_core::uuid::Uuid;
use inbox_core::{
    ConsumerGroup, Health, Key, Purge, Purged, Record, RecordCounts, Result, SchemaVersion, SetupProgress,
    Transactions, Upkeep, async_trait, duration_to_micros, from_ticks,
};
use sqlx::{Row, SqlStr};

use crate::claim::find_records;
use crate::script::get;
use crate::sql::{ReadLock, grouped, keyed, query};
use crate::store::{MySqlInbox, repeat_after_conflict};
use crate::tx::MySqlTx;
use crate::{check, error, unfinished};

/// The number of records that the server can count in much less than a second.
const MAX_COUNT: u64 = 200_000;

/// Locks the rows for one step of a purge, and returns their ids. Skips rows that other transactions have locked.
async fn lock_old(tx: &mut MySqlTx, sql: &SqlStr, group: &ConsumerGroup, purge: &Purge) -> Result<Vec<Uuid>> {
    let find = grouped(sql, group).bind(duration_to_micros(purge.older_than));
    let rows = tx.rows(find.bind(purge.step.get())).await?;
    rows.iter().map(|row| get(row, 0)).collect()
}

impl MySqlInbox {
    async fn purge_group(&self, group: &ConsumerGroup, purge: &Purge) -> Result<u64> {
        let mut tx = self.begin().await?;
        let ended = lock_old(&mut tx, &self.sql.pending.lock_ended, group, purge).await?;
        let delete = ended.iter().map(|id| self.sql.pending.delete(group, *id)).collect();
        tx.script(delete).await?;
        let old = lock_old(&mut tx, &self.sql.records.lock_old, group, purge).await?;
        let delete = old.iter().map(|id| self.sql.records.delete(group, *id)).collect();
        let removed = tx.script(delete).await?.changed.iter().sum();
        unfinished::purge(&mut tx, &self.sql.records, purge).await?;
        self.commit(tx).await?;
        Ok(removed)
    }

    async fn delete_record(&self, key: &Key) -> Result<bool> {
        let (group, id) = (key.group(), key.id().as_uuid());
        let mut tx = self.begin().await?;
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
    /// that are not suitable.
    ///
    /// A migration changes only the table of pending messages. If other transactions keep that table in use for a
    /// minute, it fails with [`ErrorKind::Busy`](inbox_core::ErrorKind::Busy).
    async fn setup(&self) -> Result<()> {
        self.create_or_migrate(&|_| {}).await
    }

    async fn setup_with_progress(&self, progress: &(dyn Fn(SetupProgress) + Send + Sync)) -> Result<()> {
        self.create_or_migrate(progress).await
    }

    async fn schema_version(&self) -> Result<Option<SchemaVersion>> {
        repeat_after_conflict(|| async {
            let mut tx = self.begin().await?;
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
        let mut tx = self.begin().await?;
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
        let groups = match &purge.group {
            Some(group) => vec![group.clone()],
            None => self.groups().await?,
        };
        for group in groups {
            let removed = repeat_after_conflict(|| self.purge_group(&group, purge)).await?;
            if removed > 0 {
                return Ok(Purged::new(
                    removed,
                    purge.group.is_none() || removed >= u64::from(purge.step.get()),
                ));
            }
        }
        Ok(Purged::default())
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
        let mut tx = self.begin().await?;
        let counts = self.count(&mut tx, group).await?;
        self.rollback(tx).await?;
        Ok(counts)
    }
}
