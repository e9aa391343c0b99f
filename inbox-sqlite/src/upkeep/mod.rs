//! Creates and checks the tables, and finds, counts and deletes records.

mod check;
mod migrations;
mod purge;
mod records;
mod setup;

use std::time::Duration;

use inbox_core::{
    ConsumerGroup, ErrorKind, Health, Key, Purge, Purged, Record, RecordAges, RecordCounts, Result, SchemaVersion,
    SetupProgress, Upkeep, async_trait,
};
use rusqlite::OptionalExtension;

use self::setup::{SETUP, Step};
use crate::checkpoints;
use crate::store::{SqliteInbox, Statements};

/// The delay between two transactions of a migration. Other processes try to take the write lock every 10 ms, so a
/// slightly longer delay gives them a chance to write.
const DELAY_BETWEEN_STEPS: Duration = Duration::from_millis(15);

#[async_trait]
impl Upkeep for SqliteInbox {
    async fn setup(&self) -> Result<()> {
        self.setup_with_progress(&|_| {}).await
    }

    async fn setup_with_progress(&self, progress: &(dyn Fn(SetupProgress) + Send + Sync)) -> Result<()> {
        let mut moved = 0;
        // Check the schema on the read connection first. If the schema is up to date, we then never wait for the write
        // lock, which another consumer's handler may hold.
        while !self.read(SETUP, setup::is_set_up).await? {
            match self.write(SETUP, setup::step).await? {
                Step::Moved(dead_letters) => {
                    moved += dead_letters;
                    progress(SetupProgress::new("moving dead letters", moved));
                    tokio::time::sleep(DELAY_BETWEEN_STEPS).await;
                }
                Step::Indexed(messages) => progress(SetupProgress::new("indexing pending messages", messages)),
                Step::Reached(version) => return version.require_current(),
            }
        }
        if !self.has_checkpoints().await? {
            let create = self.write(SETUP, |sql, tx| tx.execute_batch(&checkpoints::create_sql(&sql.names)));
            match create.await {
                // The checkpoints table is optional: messages can be processed without it.
                Err(error) if matches!(error.kind(), ErrorKind::Denied | ErrorKind::Busy) => {}
                created => created?,
            }
        }
        match self.try_rollback_unless_busy().await {
            // The rollback test inserts a record, which fails if the application has read-only access. Such an
            // application may still call `setup`, so ignore SQLite errors here. The health check reports them.
            Err(error) if error.downcast_ref::<rusqlite::Error>().is_some() => Ok(()),
            tried => tried,
        }
    }

    async fn schema_version(&self) -> Result<Option<SchemaVersion>> {
        self.read("read the schema version", Statements::version).await
    }

    /// Checks the store's health. One check inserts a record and verifies that a rollback removes it. That check is
    /// skipped if another transaction holds the write lock.
    async fn check(&self) -> Result<Health> {
        self.health().await
    }

    async fn find(&self, key: &Key) -> Result<Option<Record>> {
        let key = key.clone();
        self.read("look up the record", move |sql, connection| {
            let record = sql.claims.record(connection, key.group(), key.id()).optional()?;
            Ok(record.map(|processed| Record::new(key, processed)))
        })
        .await
    }

    async fn forget(&self, key: &Key) -> Result<bool> {
        let key = key.clone();
        self.write("delete the record", move |sql, tx| {
            records::forget(tx, &sql.names, &key)
        })
        .await
    }

    async fn purge(&self, purge: &Purge) -> Result<Purged> {
        purge::step(self, purge).await
    }

    async fn record_ages(&self, group: &ConsumerGroup) -> Result<RecordAges> {
        let group = group.clone();
        self.read("look up the ages of the records", move |sql, connection| {
            records::ages(connection, &sql.names, &group)
        })
        .await
    }

    async fn newest_record_age(&self, group: &ConsumerGroup) -> Result<Duration> {
        let group = group.clone();
        self.read("look up the age of the newest record", move |sql, connection| {
            records::newest_age(connection, &sql.names.table, &group)
        })
        .await
    }

    async fn count_old(&self, group: &ConsumerGroup, older_than: Duration) -> Result<u64> {
        let group = group.clone();
        self.read("count old records", move |sql, connection| {
            purge::count_old(connection, &sql.names, &group, older_than)
        })
        .await
    }

    async fn groups(&self) -> Result<Vec<ConsumerGroup>> {
        self.read("list the groups", |sql, connection| {
            records::groups(connection, &sql.names)
        })
        .await
    }

    /// Counts exactly up to 500,000 records. Above that, estimates the total by sampling short time slices.
    async fn count_records(&self, group: &ConsumerGroup) -> Result<RecordCounts> {
        let group = group.clone();
        self.read("count the records", move |sql, connection| {
            records::count(connection, &sql.names.table, group.as_str())
        })
        .await
    }
}
