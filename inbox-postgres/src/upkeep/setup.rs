//! Runs the steps that create and migrate the tables.

use std::time::{Duration, Instant};

use inbox_core::{Error, ErrorKind, Result, SchemaVersion, SetupProgress, Transactions};

use crate::connection::one;
use crate::driver::{Connection, Pool, Query};
use crate::error;
use crate::sql::{SETUP_LOCK, Step};
use crate::store::PostgresInbox;
use crate::tx::PostgresTx;

/// Other statements queue up behind one that waits to change a table. So a step waits briefly, lets them pass, and
/// tries again for longer. The longest wait exceeds the second after which an automatic vacuum gives way.
const SHORTEST_LOCK_WAIT: Duration = Duration::from_millis(50);
const LONGEST_LOCK_WAIT: Duration = Duration::from_millis(1_500);

/// How long a step tries to get its locks.
const PATIENCE: Duration = Duration::from_mins(1);
const PATIENCE_FOR_ADDITIONS: Duration = Duration::from_secs(2);

type Progress<'a> = &'a (dyn Fn(SetupProgress) + Send + Sync);

/// What one transaction has done of a step.
enum Advance {
    Rows(u64),
    Finished,
}

impl<P: Pool> PostgresInbox<P> {
    /// Returns a script that does the same as [`Upkeep::setup`](inbox_core::Upkeep::setup): it creates the tables, or
    /// migrates those of an older version. It can run any number of times.
    ///
    /// Use it if the application's role may not create or change tables: run it as a privileged role, then grant the
    /// application's role SELECT, INSERT, UPDATE and DELETE on the new tables.
    pub fn setup_sql(&self) -> String {
        let functions = self.shared.functions.as_ref().map(Step::for_script);
        self.sql.schema.script.clone() + &functions.unwrap_or_default()
    }

    pub(crate) async fn version(&self, tx: &mut PostgresTx<P>) -> Result<Option<SchemaVersion>> {
        // Programs read the version at their start, before `enqueue` may need a spare connection.
        self.remember_session(tx).await?;
        let number: Option<i64> = one(tx.rows(self.query(&self.sql.schema.version)).await?)?.take(0)?;
        if number.is_none() {
            self.require_usable_schema(tx).await?;
        }
        Ok(number.map(|number| SchemaVersion::new(number.try_into().unwrap_or(u32::MAX))))
    }

    pub(crate) async fn require_current_version(&self, tx: &mut PostgresTx<P>) -> Result<()> {
        self.version(tx)
            .await?
            .ok_or_else(|| self.tables_missing())?
            .require_current()
    }

    pub(crate) fn tables_missing(&self) -> Error {
        let names = &self.sql.names;
        let message = format!(
            "the table {} or {} does not exist; call `setup`",
            names.table, names.pending
        );
        Error::new(ErrorKind::Schema, message)
    }

    /// Runs the steps that this database needs.
    pub(crate) async fn migrate(&self, progress: Progress<'_>) -> Result<()> {
        for step in &self.sql.schema.steps {
            self.complete(step, progress).await?;
        }
        Ok(())
    }

    /// Adds the index of running messages if the server lets this role do so within a few seconds. The store works without it.
    pub(crate) async fn index_running(&self) {
        let step = &self.sql.schema.index_running;
        if let Err(error) = self.complete_within(step, PATIENCE_FOR_ADDITIONS, &|_| {}).await {
            let cause = std::error::Error::source(&error).map(ToString::to_string);
            tracing::info!(
                cause,
                "cannot add the index of running messages; `check` says what to run"
            );
        }
    }

    pub(crate) async fn complete(&self, step: &Step, progress: Progress<'_>) -> Result<()> {
        self.complete_within(step, PATIENCE, progress).await
    }

    async fn complete_within(&self, step: &Step, patience: Duration, progress: Progress<'_>) -> Result<()> {
        let mut done = 0;
        let mut lock_wait = SHORTEST_LOCK_WAIT;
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
                Err(error) if last_advance.elapsed() > patience => {
                    let message = format!(
                        "setup could not lock a table for {}; end long transactions, such as a backup, and run it again",
                        step.name
                    );
                    return Err(Error::new(ErrorKind::Busy, message).with_source(error));
                }
                Err(_) => {
                    tokio::time::sleep(2 * lock_wait).await;
                    lock_wait = LONGEST_LOCK_WAIT.min(2 * lock_wait);
                }
            }
        }
        Ok(())
    }

    /// Waits for other processes that are setting up, and returns a transaction if the step is then still needed.
    async fn begin_if_needed(&self, step: &Step, lock_wait: Duration) -> Result<Option<PostgresTx<P>>> {
        // Reading any table makes the session notice tables that were created while it waited.
        let setup = format!(
            "{}; SET LOCAL lock_timeout = '1min'; SELECT pg_advisory_xact_lock({SETUP_LOCK}); \
             SELECT FROM pg_class LIMIT 0; SET LOCAL lock_timeout = {}",
            self.shared.read_committed,
            lock_wait.as_millis(),
        );
        let mut tx = self.begin_with(&setup).await?;
        if self.is_needed(&mut tx, step).await? {
            return Ok(Some(tx));
        }
        self.rollback(tx).await?;
        Ok(None)
    }

    pub(crate) async fn is_needed(&self, tx: &mut PostgresTx<P>, step: &Step) -> Result<bool> {
        let is_needed = Query::unprepared(format!("SELECT (({}) IS TRUE)::text", step.is_needed));
        one(tx.rows(is_needed).await?)?.take(0)
    }

    async fn advance(&self, mut tx: PostgresTx<P>, step: &Step) -> Result<Advance> {
        let failed = |error| error::of_setup::<P::Connection>(error, &self.setup_sql());
        if let Some(portion) = &step.portion {
            let rows = tx.conn().query(Query::unprepared(portion)).await.map_err(failed)?;
            if let count @ 1.. = one(rows)?.take::<i64>(0)? {
                self.commit(tx).await?;
                return Ok(Advance::Rows(count.unsigned_abs()));
            }
        }
        tx.conn().run(&step.statements).await.map_err(failed)?;
        self.commit(tx).await?;
        Ok(Advance::Finished)
    }
}
