//! Creates and checks the tables, and finds, counts and deletes records.

use std::time::Duration;

use inbox_core::{
    ConsumerGroup, Health, Key, Purge, Purged, Record, RecordAges, RecordCounts, Result, SchemaVersion, SetupProgress,
    Upkeep, async_trait, from_ticks,
};
use rusqlite::{Connection, OptionalExtension, params};

use crate::schema::{SETUP, Step};
use crate::sql::MILLISECOND;
use crate::{SqliteInbox, SqliteTable};

/// The maximum number of records to count. Counting more can take longer than a second.
const MAX_COUNTED: i64 = 500_000;

impl SqliteTable {
    fn groups(&self, connection: &Connection) -> rusqlite::Result<Vec<ConsumerGroup>> {
        let mut query = connection.prepare(&self.sql.upkeep.groups)?;
        let names = query.query_map([], |row| row.get(0))?;
        let names: Vec<String> = names.collect::<rusqlite::Result<_>>()?;
        // Other programs may have written names that are not valid here.
        Ok(names
            .into_iter()
            .filter_map(|name| ConsumerGroup::new(name).ok())
            .filter(|group| !group.is_internal())
            .collect())
    }

    fn count(&self, connection: &Connection, group: &str) -> rusqlite::Result<RecordCounts> {
        let mut counts = RecordCounts::default();
        let (total, oldest): (i64, Option<i64>) =
            connection.query_row(&self.sql.upkeep.count, params![group, MAX_COUNTED], |row| {
                Ok((row.get(0)?, row.get(1)?))
            })?;
        counts.total = total.unsigned_abs();
        counts.oldest = oldest.and_then(|oldest| from_ticks(oldest, MILLISECOND));
        let mut by_minute = connection.prepare(&self.sql.upkeep.count_by_minute)?;
        let by_minute = by_minute.query_map([group], |row| row.get::<_, i64>(0))?;
        for (minute, count) in counts.per_minute.iter_mut().zip(by_minute) {
            *minute = count?.unsigned_abs();
        }
        if total == MAX_COUNTED {
            let estimate: i64 =
                connection.query_row(&self.sql.upkeep.estimate, params![group, oldest], |row| row.get(0))?;
            counts.total = total.max(estimate).unsigned_abs();
            counts.is_estimate = true;
        }
        Ok(counts)
    }
}

#[async_trait]
impl Upkeep for SqliteInbox {
    async fn setup(&self) -> Result<()> {
        self.setup_with_progress(&|_| {}).await
    }

    async fn setup_with_progress(&self, progress: &(dyn Fn(SetupProgress) + Send + Sync)) -> Result<()> {
        let mut moved = 0;
        // Read first, because writing may have to wait for another consumer's handler.
        while !self.read(SETUP, SqliteTable::is_set_up).await? {
            match self.write(SETUP, SqliteTable::setup_step).await? {
                Step::Moved(dead_letters) => {
                    moved += dead_letters;
                    progress(SetupProgress::new("moving dead letters", moved));
                    // Other processes try to get the write lock every 10 ms.
                    tokio::time::sleep(Duration::from_millis(15)).await;
                }
                Step::Indexed(messages) => progress(SetupProgress::new("indexing pending messages", messages)),
                Step::Reached(version) => return version.require_current(),
            }
        }
        self.add_checkpoints().await?;
        match self.try_rollback_unless_busy().await {
            // A program that only reads may call `setup`, too. `check` reports why a claim fails.
            Err(error) if error.downcast_ref::<rusqlite::Error>().is_some() => Ok(()),
            tried => tried,
        }
    }

    async fn schema_version(&self) -> Result<Option<SchemaVersion>> {
        self.read("read the schema version", SqliteTable::version).await
    }

    /// Tries a claim and rolls it back, unless another transaction is writing.
    async fn check(&self) -> Result<Health> {
        self.health().await
    }

    async fn find(&self, key: &Key) -> Result<Option<Record>> {
        let key = key.clone();
        self.read("look up the record", move |table, connection| {
            let record = table.record(connection, key.group(), key.id()).optional()?;
            Ok(record.map(|processed| Record::new(key, processed)))
        })
        .await
    }

    async fn forget(&self, key: &Key) -> Result<bool> {
        let key = key.clone();
        self.write("delete the record", move |table, tx| {
            let (id, group) = (*key.id().as_bytes(), key.group().as_str());
            tx.execute(&table.sql.upkeep.forget_discarded, (id, group))?;
            Ok(tx.execute(&table.sql.upkeep.forget, (id, group))? == 1)
        })
        .await
    }

    async fn purge(&self, purge: &Purge) -> Result<Purged> {
        self.purge_step(purge).await
    }

    async fn record_ages(&self, group: &ConsumerGroup) -> Result<RecordAges> {
        let group = group.clone();
        self.read("look up the ages of the records", move |table, connection| {
            connection.query_row(&table.sql.upkeep.ages, [group.as_str()], |row| {
                let age = |millis: Option<i64>| Duration::from_millis(millis.unwrap_or(0).max(0).unsigned_abs());
                Ok(RecordAges::new(age(row.get(0)?), age(row.get(1)?)))
            })
        })
        .await
    }

    async fn count_old(&self, group: &ConsumerGroup, older_than: Duration) -> Result<u64> {
        let (group, age) = (group.clone(), age_in_millis(older_than));
        self.read("count old records", move |table, connection| {
            let params = params![group.as_str(), age];
            let count: i64 = connection.query_row(&table.sql.upkeep.count_old, params, |row| row.get(0))?;
            Ok(count.unsigned_abs())
        })
        .await
    }

    async fn groups(&self) -> Result<Vec<ConsumerGroup>> {
        self.read("list the groups", SqliteTable::groups).await
    }

    /// Counts up to 500,000 records, and otherwise estimates their number from the records of short periods.
    async fn count_records(&self, group: &ConsumerGroup) -> Result<RecordCounts> {
        let group = group.clone();
        let count = move |table: &SqliteTable, connection: &Connection| table.count(connection, group.as_str());
        self.read("count the records", count).await
    }
}

pub(crate) fn age_in_millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sql::names::NOW;

    #[test]
    fn estimate_is_near_the_number_of_records() {
        let mut connection = Connection::open_in_memory().unwrap();
        let table = SqliteTable::default();
        table.setup(&mut connection).unwrap();
        let fill = format!(
            "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 20000)
             INSERT INTO inbox_events (event_id, consumer_group, processed_at)
             SELECT randomblob(16), 'billing', {NOW} - abs(random() % 600000000) FROM n"
        );
        connection.execute_batch(&fill).unwrap();
        let oldest = table.count(&connection, "billing").unwrap().oldest.unwrap();
        let params = params!["billing", inbox_core::to_ticks(oldest, MILLISECOND)];
        let estimate: i64 = connection
            .query_row(&table.sql.upkeep.estimate, params, |row| row.get(0))
            .unwrap();
        assert!((15_000..25_000).contains(&estimate), "{estimate}");
    }
}
