//! Finds the messages whose records a handler has committed before they were processed.
//!
//! A message is *unfinished* while a stored [witness](super::markers) lists it, its record has the witness's time, and
//! it is not pending. So parking, forgetting and purging end this, also in older programs, and processing it later
//! changes the time. Nobody has to change a list.

use std::collections::{BTreeSet, HashSet};

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Processed, Result};
use sqlx::mysql::MySqlRow;
use sqlx::{MySqlConnection, Row};

use super::MySqlTx;
use super::sql::{WitnessList, WitnessSql};
use crate::connection::script::{self, columns, get, parse};
use crate::schema::fragments::{ReadLock, ticks};

/// The times of some records, in microseconds since 1970. They are sorted, so that locks cannot deadlock.
pub(crate) type RecordTimes = BTreeSet<i64>;

/// Returns the times of those records that are unfinished.
pub(crate) fn times<'p>(records: impl IntoIterator<Item = &'p Processed>) -> RecordTimes {
    let unfinished = records.into_iter().filter(|record| record.is_unfinished);
    unfinished.filter_map(|record| record.at.map(ticks)).collect()
}

/// A stored witness.
pub(crate) struct Witness {
    id: Uuid,
    time: i64,
    /// Its messages that are still unfinished. Older programs, and tables without answers, keep no list.
    pub(crate) list: Option<WitnessList>,
}

impl Witness {
    fn from_row(row: &MySqlRow) -> Result<Self> {
        let list: Option<&[u8]> = row.try_get_unchecked("answer").unwrap_or_default();
        let list = list.and_then(WitnessList::decode);
        let (id, time) = columns(row)?;
        Ok(Self { id, time, list })
    }

    fn is_needed(&self) -> bool {
        self.list.as_ref().is_some_and(|list| !list.ids.is_empty())
    }
}

/// Runs queries that select witnesses, and finds their unfinished messages.
pub(crate) async fn read(conn: &mut MySqlConnection, sql: &WitnessSql, queries: Vec<String>) -> Result<Vec<Witness>> {
    let rows = script::run(conn, queries).await?.rows;
    let mut witnesses: Vec<Witness> = rows.iter().map(Witness::from_row).collect::<Result<_>>()?;
    let candidates = witnesses.iter().enumerate().filter_map(|(number, witness)| {
        let list = witness.list.as_ref()?;
        Some(sql.not_pending_at(number, &list.group, witness.time))
    });
    let mut unchanged: HashSet<(u64, Uuid)> = HashSet::new();
    for row in &script::run(conn, candidates.collect()).await?.rows {
        unchanged.insert((parse(row, 0)?, get(row, 1)?));
    }
    for (number, witness) in (0..).zip(&mut witnesses) {
        if let Some(list) = &mut witness.list {
            list.ids.retain(|id| unchanged.contains(&(number, *id)));
        }
    }
    Ok(witnesses)
}

/// Returns a group's unfinished messages whose records have these times.
pub(crate) async fn find(
    conn: &mut MySqlConnection,
    sql: &WitnessSql,
    group: &ConsumerGroup,
    times: &RecordTimes,
) -> Result<HashSet<Uuid>> {
    let witnesses = read(conn, sql, times.iter().map(|time| sql.at(*time)).collect()).await?;
    let lists = witnesses.into_iter().filter_map(|witness| witness.list);
    let of_group = lists.filter(|list| list.group == *group);
    Ok(of_group.flat_map(|list| list.ids).collect())
}

/// Deletes those of these witnesses that have no unfinished message.
pub(crate) async fn prune(conn: &mut MySqlConnection, sql: &WitnessSql, witnesses: &[Uuid]) -> Result<()> {
    // Without the locks, two transactions that park the last two messages would each leave the witness to the other.
    let locks = witnesses.iter().map(|id| sql.find(*id, ReadLock::Exclusive));
    prune_matching(conn, sql, locks.collect()).await
}

/// Runs queries that select witnesses, and deletes those that have no unfinished message.
pub(crate) async fn prune_matching(conn: &mut MySqlConnection, sql: &WitnessSql, queries: Vec<String>) -> Result<()> {
    let mut witnesses = read(conn, sql, queries).await?;
    witnesses.retain(|witness| !witness.is_needed());
    let delete = witnesses.iter().map(|witness| sql.delete(witness.id));
    script::run(conn, delete.collect()).await.map(drop)
}

/// [Dismisses](dismiss) the witnesses with these times.
pub(crate) async fn prune_at(tx: &mut MySqlTx, sql: &WitnessSql, times: &RecordTimes) -> Result<()> {
    let find = times.iter().map(|time| sql.at(*time)).collect();
    let witnesses: Vec<Uuid> = tx.script(find).await?.ids()?;
    prune(&mut tx.conn, sql, &witnesses).await
}
