//! Stores checkpoints in their own table, next to the records table.

mod sql;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use inbox_core::store::internal::Consequence;
use inbox_core::{CheckpointRows, CheckpointSwap, ConsumerGroup, Error, ErrorKind, Health, Key, Result};

use self::sql::{CheckpointsSql, checkpoint_row, status_row};
use crate::connection::{ticks, time};
use crate::driver::{Pool, Query, Row};
use crate::schema::Names;
use crate::schema::catalog::ROW_SECURITY_REMEDY;
use crate::transaction::{Database, PostgresTx};

/// The checkpoint state shared by all clones of a store.
pub(crate) struct CheckpointsState {
    pub(crate) sql: CheckpointsSql,
}

impl CheckpointsState {
    pub(crate) fn new(names: &Names) -> Self {
        Self {
            sql: CheckpointsSql::new(names),
        }
    }
}

/// Operations on the checkpoints table.
pub(crate) struct CheckpointTable<'s, P> {
    pub(crate) db: &'s Database<P>,
    pub(crate) state: &'s CheckpointsState,
}

/// The result of checking whether the checkpoints table is usable.
///
/// We check first instead of letting a statement fail, because a failed statement makes the store close its connection
/// and the server log an error. That would happen often, since a purge reads the checkpoints for every batch that it
/// deletes.
struct Status {
    /// Why this role can't read the table, or `None` if it can.
    read_obstacle: Option<Obstacle>,
    may_change: bool,
    now: Duration,
    timeline: String,
}

impl Status {
    fn read(mut row: Row) -> Result<Self> {
        let obstacles = [
            (Obstacle::Standby, row.take(status_row::IS_STANDBY)?),
            (Obstacle::NoTable, !row.take::<bool>(status_row::HAS_TABLE)?),
            (Obstacle::NoPrivilege, !row.take::<bool>(status_row::MAY_READ)?),
            (Obstacle::RowSecurity, row.take(status_row::HIDES_ROWS)?),
        ];
        Ok(Self {
            read_obstacle: obstacles.iter().find(|(_, applies)| *applies).map(|found| found.0),
            may_change: row.take(status_row::MAY_CHANGE)?,
            now: Duration::from_micros(row.take::<i64>(status_row::NOW)?.unsigned_abs()),
            timeline: row.take(status_row::TIMELINE)?,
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

impl<P: Pool> CheckpointTable<'_, P> {
    pub(crate) async fn read(&self, group: &ConsumerGroup, prefix: &str) -> Result<CheckpointRows> {
        let (status, rows) = self.read_if_allowed(group, prefix).await?;
        if let Some(obstacle) = status.read_obstacle {
            let (problem, remedy) = obstacle.problem_and_remedy(&self.db.names.checkpoints);
            return Err(Error::new(obstacle.kind(), format!("{problem}; {remedy}")));
        }
        Ok(CheckpointRows::new(rows, UNIX_EPOCH + status.now, status.timeline))
    }

    pub(crate) async fn swap(&self, group: &ConsumerGroup, swap: CheckpointSwap<'_>) -> Result<bool> {
        let sql = match (swap.expected, swap.new) {
            (None, _) => &self.state.sql.insert,
            (Some(_), Some(_)) => &self.state.sql.update,
            (Some(_), None) => &self.state.sql.delete,
        };
        let change = self.db.query(sql).bind(group.as_str());
        let mut change = change.bind(swap.name).bind(swap.timeline);
        for text in [swap.expected, swap.new].into_iter().flatten() {
            change = change.bind(text);
        }
        let setup = self.db.setups.read_committed.clone() + "; SET LOCAL synchronous_commit = local";
        Ok(!self.db.run_with(&setup, change).await?.is_empty())
    }

    pub(crate) async fn redate(&self, key: &Key, expected: SystemTime, new: SystemTime) -> Result<Option<SystemTime>> {
        let change = self.db.query(&self.state.sql.redate);
        let change = change.bind(key.group().as_str()).bind(key.id().as_uuid());
        let change = change.bind(ticks(expected)).bind(ticks(new));
        let setup = format!("{}; SET LOCAL synchronous_commit = off", self.db.setups.read_committed);
        match self.db.run_with(&setup, change).await?.pop() {
            Some(mut row) => time(&mut row, 0),
            None => Ok(None),
        }
    }

    /// Reads the table's status, and then the checkpoints if the table is readable.
    ///
    /// The status includes the *timeline*, a value that changes whenever the database may have lost commits. A later
    /// write of a checkpoint only succeeds if the timeline is still the same. We read the timeline first, so that a
    /// restore between the two reads also makes that write fail.
    async fn read_if_allowed(&self, group: &ConsumerGroup, prefix: &str) -> Result<(Status, NamesAndValues)> {
        let mut tx = self.db.begin_read_committed().await?;
        let status = self.read_status(&mut tx).await?;
        let rows = match status.read_obstacle {
            None => names_and_values(tx.rows(self.by_prefix(group.as_str(), prefix)).await?)?,
            Some(_) => Vec::new(),
        };
        // If we are connected to a standby, drop the transaction without a rollback. That closes the connection, so the
        // next attempt can reach the primary.
        if status.read_obstacle != Some(Obstacle::Standby) {
            tx.rollback().await?;
        }
        Ok((status, rows))
    }

    /// Adds a warning to `health` if consumers would have to run without checkpoints. The caller must roll back `tx`
    /// afterwards.
    pub(crate) async fn check(&self, tx: &mut PostgresTx<P>, health: &mut Health) -> Result<()> {
        let table = &self.db.names.checkpoints;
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
        let status = self.read_status(tx).await?;
        if status.read_obstacle.is_some() {
            return Ok(status.read_obstacle);
        }
        // Try a real read, because a table with this name might be an unrelated application table.
        names_and_values(tx.rows(self.by_prefix("inbox check", "")).await?)?;
        Ok((!status.may_change).then_some(Obstacle::NoPrivilege))
    }

    async fn read_status(&self, tx: &mut PostgresTx<P>) -> Result<Status> {
        Status::read(tx.row(self.db.query(&self.state.sql.state)).await?)
    }

    fn by_prefix<'q>(&self, group: &'q str, prefix: &'q str) -> Query<'q> {
        self.db.query(&self.state.sql.read).bind(group).bind(prefix)
    }
}

type NamesAndValues = Vec<(String, String)>;

fn names_and_values(rows: Vec<Row>) -> Result<NamesAndValues> {
    let read = |mut row: Row| Ok((row.take(checkpoint_row::NAME)?, row.take(checkpoint_row::VALUE)?));
    rows.into_iter().map(read).collect()
}
