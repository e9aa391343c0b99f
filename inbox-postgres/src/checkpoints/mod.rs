//! Keeps checkpoints in a table beside the records.

use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use inbox_core::store::internal::Consequence;
use inbox_core::{
    CheckpointRows, CheckpointSwap, Checkpoints, ConsumerGroup, Error, ErrorKind, Health, Key, MessageId, Result,
    Transactions, async_trait,
};

use crate::access::ROW_SECURITY_REMEDY;
use crate::connection::{first_and_rest, one};
use crate::driver::{Pool, Row};
use crate::pending::row::{ticks, time};
use crate::script::End;
use crate::store::PostgresInbox;
use crate::tx::PostgresTx;

/// What the server says before the table is used. A statement that fails instead would cost a connection and a line in
/// the server's log, at each step of each purge.
struct State {
    /// What keeps this role from reading.
    no_reads: Option<Obstacle>,
    may_change: bool,
    now: Duration,
    timeline: String,
}

impl State {
    fn read(mut row: Row) -> Result<Self> {
        let obstacles = [
            (Obstacle::Standby, row.take(0)?),
            (Obstacle::NoTable, !row.take::<bool>(1)?),
            (Obstacle::NoPrivilege, !row.take::<bool>(2)?),
            (Obstacle::RowSecurity, row.take(4)?),
        ];
        Ok(Self {
            no_reads: obstacles
                .into_iter()
                .find_map(|(obstacle, applies)| applies.then_some(obstacle)),
            may_change: row.take(3)?,
            now: Duration::from_micros(row.take::<i64>(5)?.unsigned_abs()),
            timeline: row.take(6)?,
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Obstacle {
    Standby,
    NoTable,
    NoPrivilege,
    RowSecurity,
}

impl Obstacle {
    const fn kind(self) -> ErrorKind {
        match self {
            Self::Standby => ErrorKind::Unavailable,
            Self::NoTable => ErrorKind::Schema,
            Self::NoPrivilege | Self::RowSecurity => ErrorKind::Denied,
        }
    }

    fn problem_and_remedy(self, table: &str) -> (String, String) {
        match self {
            Self::Standby => (
                "the server is a standby, whose checkpoints may be out of date".into(),
                "connect to the primary".into(),
            ),
            Self::NoTable => (
                format!("the table {table} does not exist in the schema of the records"),
                "call `setup` as a role that may create tables there, or run the output of `inbox setup --print-sql`"
                    .into(),
            ),
            Self::NoPrivilege => (
                format!("this role lacks privileges for the table {table}"),
                format!("grant SELECT, INSERT, UPDATE and DELETE on {table}"),
            ),
            Self::RowSecurity => (
                format!("row security can hide rows of {table} from this role"),
                ROW_SECURITY_REMEDY.into(),
            ),
        }
    }
}

#[async_trait]
impl<P: Pool> Checkpoints for PostgresInbox<P> {
    async fn read_checkpoints(&self, group: &ConsumerGroup, prefix: &str) -> Result<CheckpointRows> {
        let (state, rows) = match self.read_in_script(group, prefix).await? {
            Some(read) => read,
            None => self.read_unless_refused(group, prefix).await?,
        };
        self.shared
            .could_read_checkpoints
            .store(state.no_reads.is_none(), Ordering::Relaxed);
        if let Some(obstacle) = state.no_reads {
            let (problem, remedy) = obstacle.problem_and_remedy(&self.sql.names.checkpoints);
            return Err(Error::new(obstacle.kind(), format!("{problem}; {remedy}")));
        }
        Ok(CheckpointRows::new(rows, UNIX_EPOCH + state.now, state.timeline))
    }

    /// Does not wait for synchronous standbys. One that has the row also has all commits before it.
    async fn swap_checkpoint(&self, group: &ConsumerGroup, swap: CheckpointSwap<'_>) -> Result<bool> {
        let sql = match (swap.expected, swap.new) {
            (None, _) => &self.sql.checkpoints.insert,
            (Some(_), Some(_)) => &self.sql.checkpoints.update,
            (Some(_), None) => &self.sql.checkpoints.delete,
        };
        let mut change = self.query(sql).bind(group.as_str()).bind(swap.name).bind(swap.timeline);
        for text in [swap.expected, swap.new].into_iter().flatten() {
            change = change.bind(text);
        }
        let setup = format!("{}; SET LOCAL synchronous_commit = local", self.shared.read_committed);
        Ok(!self.run_with(&setup, change).await?.is_empty())
    }

    /// Does not wait for the disk. The checkpoint that relies on the new time comes after it in the log.
    async fn redate_record(&self, key: &Key, expected: SystemTime, new: SystemTime) -> Result<Option<SystemTime>> {
        let change = self.query(&self.sql.checkpoints.redate);
        let change = change.bind(key.group().as_str()).bind(key.id().as_uuid());
        let change = change.bind(ticks(expected)).bind(ticks(new));
        let setup = format!("{}; SET LOCAL synchronous_commit = off", self.shared.read_committed);
        match self.run_with(&setup, change).await?.pop() {
            Some(mut row) => time(&mut row, 0),
            None => Ok(None),
        }
    }

    async fn may_have_records(&self, group: &ConsumerGroup, ids: &[MessageId]) -> Result<Vec<MessageId>> {
        let (mut tx, ids) = (self.begin_read_committed().await?, ids.iter().map(MessageId::as_uuid));
        let found = self.find_records(tx.conn(), group, ids.collect()).await?;
        self.rollback(tx).await?;
        found.into_iter().map(|found| MessageId::from_uuid(found.id)).collect()
    }

    /// Without the [index for purging](PostgresInbox::setup_sql), it reads at most 500,000 records, and never returns `false`.
    async fn has_processed_messages(&self, group: &ConsumerGroup) -> Result<bool> {
        self.finds_processed(group).await
    }
}

impl<P: Pool> PostgresInbox<P> {
    /// Reads the state before the rows, so that no swap succeeds if a dump is restored in between.
    async fn read_unless_refused(&self, group: &ConsumerGroup, prefix: &str) -> Result<(State, NamesAndValues)> {
        let mut tx = self.begin_read_committed().await?;
        let state = self.checkpoints_state(&mut tx).await?;
        let rows = match state.no_reads {
            None => self.checkpoint_rows(&mut tx, group.as_str(), prefix).await?,
            Some(_) => Vec::new(),
        };
        // Otherwise the connection is closed, so that the next one can reach the primary.
        if state.no_reads != Some(Obstacle::Standby) {
            self.rollback(tx).await?;
        }
        Ok((state, rows))
    }

    /// The same in one request, if that is unlikely to fail. The rows only count if the state has no obstacle.
    async fn read_in_script(&self, group: &ConsumerGroup, prefix: &str) -> Result<Option<(State, NamesAndValues)>> {
        if !self.shared.could_read_checkpoints.load(Ordering::Relaxed) {
            return Ok(None);
        }
        let sql = &self.sql.checkpoints;
        let queries = [
            self.query(&sql.state),
            self.query(&sql.read).bind(group.as_str()).bind(prefix),
        ];
        let script = self.try_script_and_hold(&self.shared.read_committed, &queries, End::Rollback);
        let (rows, mut conn) = match script.await {
            Ok(Some(answer)) => answer,
            Err(error) if error.is_retryable() => return Err(error),
            // The state alone names the obstacle.
            Ok(None) | Err(_) => return Ok(None),
        };
        let (state, rows) = first_and_rest(rows)?;
        let state = State::read(state)?;
        if state.no_reads != Some(Obstacle::Standby) {
            conn.give_back();
        }
        Ok(Some((state, names_and_values(rows)?)))
    }

    /// Creates the table if the server lets this role do so. The store works without it.
    pub(crate) async fn set_up_checkpoints(&self) -> Result<()> {
        match self.complete(&self.sql.schema.create_checkpoints, &|_| {}).await {
            Err(error) if !error.is_retryable() => {
                let cause = std::error::Error::source(&error).map(ToString::to_string);
                tracing::info!(
                    cause,
                    "cannot create the table of checkpoints; `check` says what to run"
                );
                Ok(())
            }
            completed => completed,
        }
    }

    /// Warns if consumers would work without checkpoints. After that, `tx` can only be rolled back.
    pub(crate) async fn check_checkpoints(&self, tx: &mut PostgresTx<P>, health: &mut Health) -> Result<()> {
        let table = &self.sql.names.checkpoints;
        match self.find_obstacle(tx).await {
            Ok(Some(obstacle)) => {
                let (problem, remedy) = obstacle.problem_and_remedy(table);
                health.warning(format!("{}: {problem}", Consequence::NoCheckpoints), remedy);
            }
            tried => {
                Consequence::NoCheckpoints.unless(tried.map(drop), health)?;
            }
        }
        Ok(())
    }

    async fn find_obstacle(&self, tx: &mut PostgresTx<P>) -> Result<Option<Obstacle>> {
        let state = self.checkpoints_state(tx).await?;
        if state.no_reads.is_some() {
            return Ok(state.no_reads);
        }
        // The application may have another table of this name.
        self.checkpoint_rows(tx, "inbox check", "").await?;
        Ok((!state.may_change).then_some(Obstacle::NoPrivilege))
    }

    async fn checkpoints_state(&self, tx: &mut PostgresTx<P>) -> Result<State> {
        State::read(one(tx.rows(self.query(&self.sql.checkpoints.state)).await?)?)
    }

    async fn checkpoint_rows(&self, tx: &mut PostgresTx<P>, group: &str, prefix: &str) -> Result<NamesAndValues> {
        let rows = tx
            .rows(self.query(&self.sql.checkpoints.read).bind(group).bind(prefix))
            .await?;
        names_and_values(rows)
    }
}

type NamesAndValues = Vec<(String, String)>;

fn names_and_values(rows: Vec<Row>) -> Result<NamesAndValues> {
    rows.into_iter()
        .map(|mut row| Ok((row.take(0)?, row.take(1)?)))
        .collect()
}
