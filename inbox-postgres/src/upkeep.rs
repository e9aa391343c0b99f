//! Finds, counts and deletes records.

use std::collections::BTreeSet;
use std::time::Duration;

use inbox_core::{
    ConsumerGroup, Health, Key, Purge, Purged, Record, RecordCounts, Result, SchemaVersion, SetupProgress,
    Transactions, Upkeep, async_trait, from_ticks, try_tables,
};

use crate::connection::one;
use crate::driver::{Pool, Query};
use crate::store::PostgresInbox;
use crate::tx::PostgresTx;

/// The maximum number of records to count. Counting more can take longer than a second.
const MAX_COUNTED: i64 = 500_000;

impl<P: Pool> PostgresInbox<P> {
    async fn count(&self, tx: &mut PostgresTx<P>, group: &ConsumerGroup) -> Result<RecordCounts> {
        let query = |sql| Query::unprepared(sql).bind(group.as_str());
        let mut row = one(tx.rows(query(&self.sql.upkeep.count).bind(MAX_COUNTED)).await?)?;
        let (total, oldest): (i64, Option<i64>) = (row.take(0)?, row.take(1)?);
        let mut counts = RecordCounts::default();
        counts.total = total.unsigned_abs();
        counts.oldest = oldest.and_then(|oldest| from_ticks(oldest, Duration::from_micros(1)));

        let mut recent = 0;
        for mut row in tx
            .rows(query(&self.sql.upkeep.count_by_minute).bind(MAX_COUNTED))
            .await?
        {
            let (minutes_ago, count): (i64, i64) = (row.take(0)?, row.take(1)?);
            recent += count;
            counts.add_minute(minutes_ago.max(0).unsigned_abs(), count.unsigned_abs());
        }
        if recent == MAX_COUNTED {
            counts.continue_average();
        }
        if total == MAX_COUNTED {
            let mut estimate = one(tx.rows(query(&self.sql.upkeep.estimate)).await?)?;
            counts.total = counts.total.max(estimate.take::<i64>(0)?.unsigned_abs());
            counts.is_estimate = true;
        }
        Ok(counts)
    }
}

#[async_trait]
impl<P: Pool> Upkeep for PostgresInbox<P> {
    /// Creates the tables if they do not exist, and also the schema if one was set, or migrates those of an older
    /// version. Then tries a claim, to report existing tables that are not suitable. The table of nats-outbox is
    /// suitable. If the tables were moved without their sequence, restores the order of pending messages.
    async fn setup(&self) -> Result<()> {
        self.setup_with_progress(&|_| {}).await
    }

    async fn setup_with_progress(&self, progress: &(dyn Fn(SetupProgress) + Send + Sync)) -> Result<()> {
        match self.schema_version().await? {
            None => self.migrate(&|_| {}).await?,
            Some(version) if version < SchemaVersion::CURRENT => self.migrate(progress).await?,
            Some(version) => version.require_known()?,
        }
        let mut tx = self.begin_read_committed().await?;
        try_tables(self, &mut tx).await?;
        let is_sequence_behind = self.is_sequence_behind(&mut tx, None).await?;
        self.rollback(tx).await?;
        if is_sequence_behind {
            self.complete(&self.sql.positions.repair, progress).await?;
        }
        Ok(())
    }

    async fn schema_version(&self) -> Result<Option<SchemaVersion>> {
        let mut tx = self.begin_read_committed().await?;
        let version = self.version(&mut tx).await?;
        self.rollback(tx).await?;
        Ok(version)
    }

    /// Tries a claim and rolls it back. Also reports settings with which PostgreSQL or a failover can lose committed
    /// data, missing privileges, row security that can hide rows, and a sequence that is behind its table.
    async fn check(&self) -> Result<Health> {
        self.health().await
    }

    async fn find(&self, key: &Key) -> Result<Option<Record>> {
        let mut tx = self.begin_read_committed().await?;
        let mut found = self
            .find_records(tx.conn(), key.group(), vec![key.id().as_uuid()])
            .await?;
        self.rollback(tx).await?;
        Ok(found.pop().map(|found| Record::new(key.clone(), found.processed)))
    }

    async fn forget(&self, key: &Key) -> Result<bool> {
        let mut tx = self.begin_read_committed().await?;
        tx.rows(self.keyed(&self.sql.upkeep.forget_discarded, key)).await?;
        let forgotten = tx.rows(self.keyed(&self.sql.upkeep.forget, key)).await?;
        self.commit(tx).await?;
        Ok(!forgotten.is_empty())
    }

    /// Skips records that other transactions have locked.
    async fn purge(&self, purge: &Purge) -> Result<Purged> {
        let Some(age) = micros(purge.older_than) else {
            return Ok(Purged::default());
        };
        let group = match &purge.group {
            Some(group) => group.as_str().to_owned(),
            None => match self
                .run(self.query(&self.sql.upkeep.find_group_to_purge).bind(age))
                .await?
                .pop()
            {
                Some(mut row) => row.take(0)?,
                None => return Ok(Purged::default()),
            },
        };
        let step = i64::from(purge.step.get());
        let purge_group = |sql| Query::unprepared(sql).bind(group.as_str()).bind(age).bind(step);
        let mut tx = self.begin_read_committed().await?;
        tx.rows(purge_group(&self.sql.upkeep.purge_pending)).await?;
        let rows = tx.rows(purge_group(&self.sql.upkeep.purge)).await?;
        self.commit(tx).await?;
        let removed = one(rows)?.take::<i64>(0)?.unsigned_abs();
        Ok(Purged::new(
            removed,
            purge.group.is_none() || removed >= u64::from(purge.step.get()),
        ))
    }

    async fn count_old(&self, group: &ConsumerGroup, older_than: Duration) -> Result<u64> {
        let Some(age) = micros(older_than) else {
            return Ok(0);
        };
        let count = Query::unprepared(&self.sql.upkeep.count_old)
            .bind(group.as_str())
            .bind(age);
        let rows = self.run(count).await?;
        Ok(one(rows)?.take::<i64>(0)?.unsigned_abs())
    }

    /// Reads the whole table if it has no [index for purging](PostgresInbox::setup_sql).
    async fn groups(&self) -> Result<Vec<ConsumerGroup>> {
        let mut groups = BTreeSet::new();
        for mut row in self.run(self.query(&self.sql.upkeep.groups)).await? {
            // Other programs may have written names that are not valid here.
            groups.extend(ConsumerGroup::new(row.take::<String>(0)?));
        }
        Ok(groups.into_iter().filter(|group| !group.is_internal()).collect())
    }

    /// Counts up to 500,000 records, and otherwise estimates their number from a sample of the table.
    async fn count_records(&self, group: &ConsumerGroup) -> Result<RecordCounts> {
        let mut tx = self.begin_read_committed().await?;
        let counts = self.count(&mut tx, group).await?;
        self.rollback(tx).await?;
        Ok(counts)
    }
}

/// Returns an age in microseconds, or `None` if PostgreSQL has no time that long ago. It has none before 4713 BC.
fn micros(age: Duration) -> Option<i64> {
    const OLDEST: i64 = 6_000 * 365 * 24 * 60 * 60 * 1_000_000;
    i64::try_from(age.as_micros()).ok().filter(|age| *age <= OLDEST)
}
