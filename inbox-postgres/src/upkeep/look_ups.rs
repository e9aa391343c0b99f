//! Sets up the tables, and finds, counts and forgets records.

use std::collections::BTreeSet;
use std::time::Duration;

use inbox_core::store::try_rollback;
use inbox_core::{
    ConsumerGroup, Error, ErrorKind, Health, Key, Purge, Purged, Record, RecordAges, RecordCounts, Result,
    SchemaVersion, SetupProgress, Transactions, Upkeep, async_trait, from_ticks, try_tables,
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

    pub(crate) async fn finds_processed(&self, group: &ConsumerGroup) -> Result<bool> {
        let mut tx = self.begin_in_index_order().await?;
        let has_index = self.has_purge_index(&mut tx).await?;
        let sql = if has_index {
            &self.sql.upkeep.any_processed
        } else {
            &self.sql.upkeep.any_processed_in_sample
        };
        let found = tx.rows(Query::unprepared(sql).bind(group.as_str())).await?;
        self.rollback(tx).await?;
        if found.is_empty() && !has_index {
            return Err(self.no_purge_index());
        }
        Ok(!found.is_empty())
    }

    fn no_purge_index(&self) -> Error {
        let table = &self.sql.names.table;
        let message = format!("{table} has no index for purging; create the one in `setup_sql`");
        Error::new(ErrorKind::Unsupported, message)
    }
}

#[async_trait]
impl<P: Pool> Upkeep for PostgresInbox<P> {
    /// Creates the tables if they do not exist, and also the schema if one was set, or migrates those of an older
    /// version. Then tries a claim, to report existing tables that are not suitable. The table of nats-outbox is
    /// suitable. If the tables were moved without their sequence, restores the order of pending messages.
    ///
    /// A role that may not create the table of checkpoints gets no error. Consumers then work without them.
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
        self.remember_tables(&mut tx).await?;
        let is_sequence_behind = self.is_sequence_behind(&mut tx, None).await?;
        let has_checkpoints = !self.is_needed(&mut tx, &self.sql.schema.create_checkpoints).await?;
        let has_running_index = !self.is_needed(&mut tx, &self.sql.schema.index_running).await?;
        self.rollback(tx).await?;
        try_rollback(self, &ConsumerGroup::internal()).await?;
        if is_sequence_behind {
            self.complete(&self.sql.positions.repair, progress).await?;
        }
        if !has_checkpoints {
            self.set_up_checkpoints().await?;
        }
        if !has_running_index {
            self.index_running().await;
        }
        if let Some(functions) = &self.shared.functions {
            self.complete(functions, progress).await?;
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
        self.purge_step(purge).await
    }

    /// In a minute with more than a thousand records, an age can be off by up to a minute. Returns
    /// [`ErrorKind::Unsupported`] if the table has no [index for purging](PostgresInbox::setup_sql).
    async fn record_ages(&self, group: &ConsumerGroup) -> Result<RecordAges> {
        let first_minute = self.first_minute(group).await?;
        let mut tx = self.begin_in_index_order().await?;
        if !self.has_purge_index(&mut tx).await? {
            self.rollback(tx).await?;
            return Err(self.no_purge_index());
        }
        let ages = Query::unprepared(&self.sql.purge.ages).bind(group.as_str());
        let mut row = one(tx.rows(ages.bind(first_minute)).await?)?;
        self.rollback(tx).await?;
        let age = |micros: Option<i64>| Duration::from_micros(micros.unwrap_or(0).max(0).unsigned_abs());
        Ok(RecordAges::new(age(row.take(0)?), age(row.take(1)?)))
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
pub(crate) fn micros(age: Duration) -> Option<i64> {
    const OLDEST: i64 = 6_000 * 365 * 24 * 60 * 60 * 1_000_000;
    i64::try_from(age.as_micros()).ok().filter(|age| *age <= OLDEST)
}
