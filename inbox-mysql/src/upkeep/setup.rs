//! Creates and migrates the tables, and verifies that they are usable.

use std::time::Duration;

use inbox_core::store::try_rollback;
use inbox_core::{ConsumerGroup, Error, ErrorKind, Result, SchemaVersion, SetupProgress, Upkeep};
use sqlx::{AssertSqlSafe, raw_sql};

use super::probe;
use super::server_info::{NON_INNODB_TABLES, texts};
use crate::connection::script;
use crate::store::MySqlInbox;
use crate::store::ready::begin_on_current_version;
use crate::transaction::retry_on_conflict;
use crate::{checkpoints, error};

/// The lock timeout in seconds for each attempt to migrate the pending table. New transactions queue behind a waiting
/// `ALTER TABLE`, so the first attempts give up quickly.
const MIGRATION_LOCK_TIMEOUTS: [u64; 8] = [1, 1, 2, 2, 4, 8, 16, 32];

/// The delay between migration attempts, which lets blocked consumers catch up.
const MIGRATION_RETRY_DELAY: Duration = Duration::from_millis(500);

type Progress<'p> = &'p (dyn Fn(SetupProgress) + Send + Sync);

impl MySqlInbox {
    /// Returns the SQL equivalent of [`Upkeep::setup`], which creates the tables or migrates older ones. It is safe to
    /// run more than once.
    ///
    /// Use it if the application's user may not create or alter tables: run it as a privileged user, then grant the
    /// application's user SELECT, INSERT, UPDATE and DELETE on the new tables.
    pub fn setup_sql(&self) -> String {
        let schema = &self.sessions.schema;
        schema.create() + &checkpoints::sql::create(schema) + &schema.migrate_once()
    }

    pub(crate) async fn set_up(&self, progress: Progress<'_>) -> Result<()> {
        self.create_or_migrate(progress).await?;
        try_rollback(self, &ConsumerGroup::internal()).await?;
        let schema = &self.sessions.schema;
        let probe = checkpoints::sql::probe_privileges(schema);
        if self.with_timeline(&probe).await.is_err() {
            // Ignore errors: consumers work without the checkpoints table, so the user need not have the privilege to
            // create it. `check` reports a missing table.
            let create = || self.change_schema(checkpoints::sql::create(schema), self.sessions.longest_wait.as_secs());
            let _ = retry_on_conflict(create).await;
        }
        Ok(())
    }

    async fn create_or_migrate(&self, progress: Progress<'_>) -> Result<()> {
        self.migrate(progress).await?;
        // Run CREATE TABLE only if the tables are not usable yet. It needs extra privileges, and some clusters stop all
        // writes while it runs. `Denied` can also mean a missing table, if the user has no privileges on it.
        match self.probe_tables().await {
            Err(error) if matches!(error.kind(), ErrorKind::Schema | ErrorKind::Denied) => {}
            result => return result,
        }
        retry_on_conflict(|| async {
            let created = raw_sql(AssertSqlSafe(self.sessions.schema.create()))
                .execute(&self.pool)
                .await;
            created.map_err(|error| error::of_setup(error, &self.setup_sql()))
        })
        .await?;
        // Another process may have hidden the table from our first look, by running an earlier step of the migration.
        self.migrate(progress).await?;
        self.probe_tables().await
    }

    async fn migrate(&self, progress: Progress<'_>) -> Result<()> {
        while let Some(version) = self.schema_version().await? {
            if version >= SchemaVersion::CURRENT {
                return version.require_known();
            }
            self.migrate_from(version, progress).await?;
        }
        Ok(())
    }

    async fn migrate_from(&self, from: SchemaVersion, progress: Progress<'_>) -> Result<()> {
        for wait in MIGRATION_LOCK_TIMEOUTS {
            progress(SetupProgress::new("indexing pending messages", 0));
            let Err(error) = self.change_schema(self.sessions.schema.migration(from), wait).await else {
                return Ok(());
            };
            // Another process may have finished this step in the meantime, and may be running the next.
            if self.schema_version().await? != Some(from) {
                return Ok(());
            }
            if !matches!(error.kind(), ErrorKind::Busy | ErrorKind::Conflict) {
                return Err(error);
            }
            tokio::time::sleep(MIGRATION_RETRY_DELAY).await;
        }
        let message = format!(
            "could not migrate {}, because other transactions kept using it; end them, and call `setup` again",
            self.sessions.schema.pending
        );
        Err(Error::new(ErrorKind::Busy, message))
    }

    /// Runs a DDL statement with a lock timeout of `wait` seconds.
    async fn change_schema(&self, statement: String, wait: u64) -> Result<()> {
        let mut conn = self.sessions.acquire().await?;
        conn.close_on_drop(); // so that the setting does not stay
        // A table copy cannot resume, so MariaDB's statement timeout would abort it at every start.
        let settings = format!("SET lock_wait_timeout = {wait} /*M!, max_statement_time = 0 */");
        let changed = script::try_run(&mut conn, vec![settings, statement]).await;
        changed.map_err(|error| error::of_setup(error, &self.setup_sql()))?;
        Ok(())
    }

    /// Verifies the tables by claiming a test message and storing it as pending, then rolls back.
    async fn probe_tables(&self) -> Result<()> {
        retry_on_conflict(|| async {
            let mut tx = begin_on_current_version(self).await?;
            let others = texts(&tx.select(NON_INNODB_TABLES.into()).await?, 0)?;
            probe::probe_claims(self, &mut tx, &others).await?;
            tx.roll_back().await
        })
        .await
    }
}
