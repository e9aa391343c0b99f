//! Creates and migrates the tables, and tries whether they can be used.

use std::time::Duration;

use inbox_core::store::try_rollback;
use inbox_core::{
    ConsumerGroup, Error, ErrorKind, InboxStore, Result, SchemaVersion, SetupProgress, Transactions, Upkeep,
};
use sqlx::mysql::MySqlRow;
use sqlx::{AssertSqlSafe, raw_sql};

use crate::claim::find_records;
use crate::script::{self, parse};
use crate::sql::{ReadLock, VERSION_COMMENT};
use crate::store::{MySqlInbox, repeat_after_conflict};
use crate::tx::MySqlTx;
use crate::{error, random, trial};

/// The tables of the connection's database that do not take part in transactions.
pub(crate) const OTHER_ENGINES: &str = "\
SELECT CONCAT('`', REPLACE(table_name, '`', '``'), '`') FROM information_schema.tables
WHERE table_schema = DATABASE() AND table_type = 'BASE TABLE' AND engine <> 'InnoDB'";

/// How long each attempt of a migration waits for transactions that use pending messages, in seconds. New ones wait
/// behind it, so the first attempts give up soon.
const MIGRATION_WAITS: [u64; 8] = [1, 1, 2, 2, 4, 8, 16, 32];

/// The time between these attempts, in which consumers catch up.
const MIGRATION_PAUSE: Duration = Duration::from_millis(500);

type Progress<'p> = &'p (dyn Fn(SetupProgress) + Send + Sync);

impl MySqlInbox {
    /// Returns SQL that does what [`Upkeep::setup`] does: it creates the tables, or migrates older ones. You can run it
    /// more than once.
    ///
    /// Use it if the application's user may not create or alter tables: run it as a privileged user, then grant the
    /// application's user SELECT, INSERT, UPDATE and DELETE on the new tables.
    pub fn setup_sql(&self) -> String {
        self.sql.schema.create() + &self.sql.checkpoints.create() + &self.sql.schema.migrate_once()
    }

    pub(crate) async fn set_up(&self, progress: Progress<'_>) -> Result<()> {
        self.create_or_migrate(progress).await?;
        try_rollback(self, &ConsumerGroup::internal()).await?;
        if self.try_checkpoints().await.is_err() {
            // Consumers work without this table, so the user need not be able to create it. `check` reports it.
            let create = || self.change_schema(self.sql.checkpoints.create(), self.sessions.longest_wait);
            let _ = repeat_after_conflict(create).await;
        }
        Ok(())
    }

    async fn create_or_migrate(&self, progress: Progress<'_>) -> Result<()> {
        if let Some(version) = self.schema_version().await? {
            version.require_known()?;
            if version < SchemaVersion::CURRENT {
                self.migrate(progress).await?;
            }
        }
        // Check first whether the tables can be used, because creating tables needs more privileges, and some clusters
        // stop all writes for it. Without privileges, a missing table is reported as `Denied`.
        match self.try_tables().await {
            Err(error) if matches!(error.kind(), ErrorKind::Schema | ErrorKind::Denied) => {}
            tried => return tried,
        }
        repeat_after_conflict(|| async {
            let created = raw_sql(AssertSqlSafe(self.sql.schema.create()))
                .execute(&self.pool)
                .await;
            created.map_err(|error| error::of_setup(error, &self.setup_sql()))
        })
        .await?;
        // An older program may have created the tables first.
        if self.schema_version().await? == Some(SchemaVersion::V2) {
            self.migrate(progress).await?;
        }
        self.try_tables().await
    }

    async fn migrate(&self, progress: Progress<'_>) -> Result<()> {
        for wait in MIGRATION_WAITS {
            progress(SetupProgress::new("indexing pending messages", 0));
            let Err(error) = self.change_schema(self.sql.schema.migrate(), wait).await else {
                return Ok(());
            };
            // Another process may have been faster.
            if self.schema_version().await? >= Some(SchemaVersion::CURRENT) {
                return Ok(());
            }
            if !matches!(error.kind(), ErrorKind::Busy | ErrorKind::Conflict) {
                return Err(error);
            }
            tokio::time::sleep(MIGRATION_PAUSE).await;
        }
        let message = format!(
            "could not migrate {}, because other transactions kept using it; end them, and call `setup` again",
            self.sql.schema.pending
        );
        Err(Error::new(ErrorKind::Busy, message))
    }

    /// Runs a statement that waits at most this many seconds for its locks.
    async fn change_schema(&self, statement: String, wait: u64) -> Result<()> {
        let mut conn = self.pool.acquire().await.map_err(error::of_begin)?;
        conn.close_on_drop(); // so that the setting does not stay
        let changed = script::run(&mut conn, vec![format!("SET lock_wait_timeout = {wait}"), statement]).await;
        changed
            .map(drop)
            .map_err(|error| error::of_setup(error, &self.setup_sql()))
    }

    pub(crate) async fn read_version(&self, tx: &mut MySqlTx) -> Result<Option<SchemaVersion>> {
        let table = tx.script(vec![self.sql.schema.version()]).await?.rows.pop();
        table.as_ref().map(version_of).transpose()
    }

    /// Begins a transaction, unless the tables have another version. Missing tables are left to its statements.
    async fn begin_on_current_version(&self) -> Result<MySqlTx> {
        let mut tx = self.begin_own().await?;
        if let Some(version) = self.read_version(&mut tx).await? {
            version.require_current()?;
        }
        Ok(tx)
    }

    /// Tries to claim a message, and rolls back. Also fails if a privilege is missing, or if commits would wait for a
    /// replica in vain.
    pub(crate) async fn try_version_and_claim(&self) -> Result<()> {
        let mut tx = self.begin_on_current_version().await?;
        let key = random::key()?;
        let _ = self.try_claim(&mut tx, key.group(), key.id().into()).await?;
        let found = find_records(
            &mut tx.conn,
            &self.sql.records,
            key.group(),
            &[key.id().as_uuid()],
            ReadLock::None,
        )
        .await?;
        trial::try_privileges(&mut tx, &self.sql).await?;
        self.replicas.confirm(&mut tx.conn, found.primary).await?;
        self.rollback(tx).await
    }

    /// Tries to claim and to park a message, and rolls back.
    async fn try_tables(&self) -> Result<()> {
        repeat_after_conflict(|| async {
            let mut tx = self.begin_on_current_version().await?;
            let others = tables_of_other_engines(&mut tx).await?;
            trial::try_claims(self, &mut tx, &others).await?;
            self.rollback(tx).await
        })
        .await
    }
}

async fn tables_of_other_engines(tx: &mut MySqlTx) -> Result<Vec<String>> {
    let tables = tx.script(vec![OTHER_ENGINES.to_owned()]).await?;
    tables.rows.iter().map(|row| parse(row, 0)).collect()
}

pub(crate) fn version_of(table: &MySqlRow) -> Result<SchemaVersion> {
    let comment: Option<&str> = parse(table, 0)?;
    let number = comment.and_then(|comment| comment.strip_prefix(VERSION_COMMENT)?.parse().ok());
    // Version 2 has no comment, and tools that copy tables may drop it.
    let by_columns = if parse(table, 1)? {
        SchemaVersion::CURRENT
    } else {
        SchemaVersion::V2
    };
    Ok(number.map_or(by_columns, SchemaVersion::new))
}
