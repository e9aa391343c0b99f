//! Finds messages whose records were stored by a handler's early commit before the messages were fully processed.
//!
//! A message is *unfinished* while a committed [witness](super::markers) (marker row) lists it, its record has the
//! witness's timestamp, and it has no pending row other than a `leased` one. Parking, forgetting or purging the message
//! ends that state, even when an older version of this library does it. Processing the message later changes the
//! record's timestamp. A witness's list therefore never needs updating.

use std::collections::{BTreeSet, HashSet};

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Processed, Result};
use sqlx::mysql::MySqlRow;
use sqlx::{MySqlConnection, Row};

use super::MySqlTx;
use super::sql::{WitnessList, WitnessSql};
use crate::connection::script::{self, columns, get, parse};
use crate::schema::fragments::{ReadLock, ticks};

/// Record timestamps, in microseconds since 1970. The set is sorted so that transactions take locks in the same order
/// and do not deadlock.
pub(crate) type RecordTimes = BTreeSet<i64>;

/// Returns the timestamps of the unfinished records among `records`.
pub(crate) fn times<'p>(records: impl IntoIterator<Item = &'p Processed>) -> RecordTimes {
    let unfinished = records.into_iter().filter(|record| record.is_unfinished);
    unfinished.filter_map(|record| record.at.map(ticks)).collect()
}

/// A marker row that persisted because a handler committed early.
pub(crate) struct Witness {
    id: Uuid,
    time: i64,
    /// The listed messages that are still unfinished. `None` if the row was written by an older version of this
    /// library, or if the table has no `answer` column to hold the list.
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

/// Reads the witnesses (early-commit marker rows) that `queries` select, and narrows each one's list to the messages
/// that are still unfinished.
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

/// Returns the ids of the group's unfinished messages whose records have one of the given timestamps.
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

/// Locks the given witnesses (early-commit marker rows), and deletes those that no longer list an unfinished message.
pub(crate) async fn prune(conn: &mut MySqlConnection, sql: &WitnessSql, witnesses: &[Uuid]) -> Result<()> {
    // Lock the witnesses first. Otherwise two transactions that each resolve one of a witness's last two messages would
    // both see one message remaining, and neither would delete the witness.
    let locks = witnesses.iter().map(|id| sql.find(*id, ReadLock::Exclusive));
    prune_matching(conn, sql, locks.collect()).await
}

/// Deletes the witnesses (early-commit marker rows) that `queries` select, except those that still list an unfinished
/// message.
pub(crate) async fn prune_matching(conn: &mut MySqlConnection, sql: &WitnessSql, queries: Vec<String>) -> Result<()> {
    let mut witnesses = read(conn, sql, queries).await?;
    witnesses.retain(|witness| !witness.is_needed());
    let delete = witnesses.iter().map(|witness| sql.delete(witness.id));
    script::run(conn, delete.collect()).await.map(drop)
}

/// Runs [`prune`] on the witnesses that have one of the given timestamps.
pub(crate) async fn prune_at(tx: &mut MySqlTx, sql: &WitnessSql, times: &RecordTimes) -> Result<()> {
    let find = times.iter().map(|time| sql.at(*time)).collect();
    let witnesses: Vec<Uuid> = tx.script(find).await?.ids()?;
    prune(&mut tx.conn, sql, &witnesses).await
}
