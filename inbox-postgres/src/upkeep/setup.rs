//! Runs the steps that create and migrate the tables.

use std::time::{Duration, Instant};

use inbox_core::store::try_rollback;
use inbox_core::{
    ConsumerGroup, Error, ErrorKind, Pending, Result, SchemaVersion, SetupProgress, Transactions, try_tables,
};

use super::Maintenance;
use super::sql::setup::{SETUP_LOCK, Step};
use crate::connection::single_row;
use crate::driver::{Connection, Pool, Query};
use crate::error;
use crate::transaction::PostgresTx;

/// The range of lock timeouts for a setup step. Other queries queue behind DDL that is waiting for a table lock. A step
/// therefore waits briefly, backs off to let them through, and retries with a doubled timeout.
///
/// The maximum exceeds one second, because autovacuum only gives up its lock after it has blocked us for that long.
const MIN_LOCK_WAIT: Duration = Duration::from_millis(50);
const MAX_LOCK_WAIT: Duration = Duration::from_millis(1_500);

/// How long a setup step keeps retrying for its locks without making progress.
const STEP_TIMEOUT: Duration = Duration::from_mins(1);
const INDEX_STEP_TIMEOUT: Duration = Duration::from_secs(2);

type Progress<'a> = &'a (dyn Fn(SetupProgress) + Send + Sync);

/// The progress that one transaction made on a setup step.
enum Advance {
    Rows(u64),
    Finished,
}

impl<P: Pool> Maintenance<'_, P> {
    pub(crate) async fn set_up(
        &self,
        store: &(impl Pending<Tx = PostgresTx<P>> + Transactions),
        progress: Progress<'_>,
    ) -> Result<()> {
        match self.schema_version().await? {
            None => self.migrate(&|_| {}).await?,
            Some(version) if version < SchemaVersion::CURRENT => self.migrate(progress).await?,
            Some(version) => version.require_known()?,
        }
        let sql = &self.state.setup;
        let mut tx = self.db.begin_read_committed().await?;
        try_tables(store, &mut tx).await?;
        self.messages.remember_tables(&mut tx).await?;
        let is_sequence_behind = self.is_sequence_behind(&mut tx, None).await?;
        let has_checkpoints = !self.is_needed(&mut tx, &sql.create_checkpoints).await?;
        let has_running_index = !self.is_needed(&mut tx, &sql.index_running).await?;
        tx.rollback().await?;
        try_rollback(store, &ConsumerGroup::internal()).await?;
        if is_sequence_behind {
            self.complete(&self.state.positions.repair, STEP_TIMEOUT, progress)
                .await?;
        }
        // The store works without the checkpoints table and without the index of running messages, so setup can succeed
        // even if it cannot create them.
        if !has_checkpoints && let Err(error) = self.complete(&sql.create_checkpoints, STEP_TIMEOUT, &|_| {}).await {
            if error.is_retryable() {
                return Err(error);
            }
            log_omission("create the table of checkpoints", &error);
        }
        if !has_running_index && let Err(error) = self.complete(&sql.index_running, INDEX_STEP_TIMEOUT, &|_| {}).await {
            log_omission("add the index of running messages", &error);
        }
        if let Some(functions) = &self.state.functions {
            self.complete(functions, STEP_TIMEOUT, progress).await?;
        }
        Ok(())
    }

    pub(crate) async fn schema_version(&self) -> Result<Option<SchemaVersion>> {
        let mut tx = self.db.begin_read_committed().await?;
        let version = self.db.version(&mut tx).await?;
        tx.rollback().await?;
        Ok(version)
    }

    /// Runs the steps that this database needs.
    async fn migrate(&self, progress: Progress<'_>) -> Result<()> {
        for step in &self.state.setup.steps {
            self.complete(step, STEP_TIMEOUT, progress).await?;
        }
        Ok(())
    }

    async fn complete(&self, step: &Step, timeout: Duration, progress: Progress<'_>) -> Result<()> {
        let mut done = 0;
        let mut lock_wait = MIN_LOCK_WAIT;
        let mut last_advance = Instant::now();
        while let Some(tx) = self.begin_if_needed(step, lock_wait).await? {
            progress(SetupProgress::new(step.name, done));
            match self.advance(tx, step).await {
                Ok(Advance::Finished) => break,
                Ok(Advance::Rows(rows)) => {
                    done += rows;
                    last_advance = Instant::now();
                }
                Err(error) if !matches!(error.kind(), ErrorKind::Busy | ErrorKind::Conflict) => return Err(error),
                Err(error) if last_advance.elapsed() > timeout => {
                    let message = format!(
                        "setup could not lock a table for {}; stop any older version of the program, end long \
                         transactions, such as a backup, and run it again",
                        step.name
                    );
                    return Err(Error::new(ErrorKind::Busy, message).with_source(error));
                }
                Err(_) => {
                    tokio::time::sleep(2 * lock_wait).await;
                    lock_wait = MAX_LOCK_WAIT.min(2 * lock_wait);
                }
            }
        }
        Ok(())
    }

    /// Takes the advisory lock that serializes setup across processes. Returns the transaction if the step is still
    /// needed at that point.
    async fn begin_if_needed(&self, step: &Step, lock_wait: Duration) -> Result<Option<PostgresTx<P>>> {
        // The dummy read of `pg_class` refreshes the session's catalog cache, so that it sees tables created while it
        // waited for the lock.
        let setup = format!(
            "{}; SET LOCAL lock_timeout = '1min'; SELECT pg_advisory_xact_lock({SETUP_LOCK}); \
             SELECT FROM pg_class LIMIT 0; SET LOCAL lock_timeout = {}",
            self.db.setups.read_committed,
            lock_wait.as_millis(),
        );
        let mut tx = self.db.begin_with(&setup).await?;
        if self.is_needed(&mut tx, step).await? {
            return Ok(Some(tx));
        }
        tx.rollback().await?;
        Ok(None)
    }

    async fn is_needed(&self, tx: &mut PostgresTx<P>, step: &Step) -> Result<bool> {
        let is_needed = Query::unprepared(format!("SELECT (({}) IS TRUE)::text", step.is_needed));
        tx.value(is_needed).await
    }

    async fn advance(&self, mut tx: PostgresTx<P>, step: &Step) -> Result<Advance> {
        let failed = |error| error::from_setup::<P::Connection>(error, &self.state.script());
        if let Some(chunk) = &step.chunk {
            let rows = tx.conn().query(Query::unprepared(chunk)).await.map_err(failed)?;
            if let count @ 1.. = single_row(rows)?.take::<i64>(0)? {
                tx.commit().await?;
                return Ok(Advance::Rows(count.unsigned_abs()));
            }
        }
        tx.conn().run(&step.statements).await.map_err(failed)?;
        tx.commit().await?;
        Ok(Advance::Finished)
    }
}

fn log_omission(addition: &str, error: &Error) {
    let cause = std::error::Error::source(error).map(ToString::to_string);
    tracing::info!(cause, "cannot {addition}; `check` says what to run");
}
