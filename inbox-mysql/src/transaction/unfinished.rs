//! Finds *unfinished* messages: a handler's own `COMMIT` stored their records, but they may not be fully processed.
//!
//! Such a commit also stores a [witness](super::markers), a row that lists the transaction's messages. A listed message
//! is unfinished while both of these hold:
//!
//! - Its record exists and has the witness's timestamp. Forgetting or purging the message deletes the record, and
//!   processing the message later changes the timestamp.
//! - The message is not stored in the pending table, for example as a dead letter. A `leased` row does not count.
//!
//! A witness's list therefore never needs updating.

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
    /// The messages that a handler's own `COMMIT` recorded, and that may still be only partly processed. `None` if the
    /// row has no list, because an older version of this library wrote it or the table has no `answer` column.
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

/// Reads the witnesses that `queries` select. A witness is a row that lists the messages recorded by a handler's own
/// `COMMIT`. The returned lists omit messages that have since been processed, stored as pending or forgotten.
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

/// Returns the ids of the group's unfinished messages: those that a handler's own `COMMIT` recorded, and that may be
/// only partly processed. Considers only records whose timestamp is in `times`.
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

/// Locks the given witnesses, and deletes those whose messages have all been dealt with. A witness is a row that lists
/// the messages that a handler's own `COMMIT` interrupted.
pub(crate) async fn prune(conn: &mut MySqlConnection, sql: &WitnessSql, witnesses: &[Uuid]) -> Result<()> {
    // A witness row lists interrupted messages, and is deleted once all of them are resolved. Lock the row first.
    // Otherwise two transactions could resolve its last two messages concurrently. Each would see the other's message
    // as unresolved, and neither would delete the row.
    let locks = witnesses.iter().map(|id| sql.find(*id, ReadLock::Exclusive));
    prune_matching(conn, sql, locks.collect()).await
}

/// Deletes the witnesses that `queries` select, if all of their messages have been dealt with. A witness is a row that
/// lists the messages that a handler's own `COMMIT` interrupted.
pub(crate) async fn prune_matching(conn: &mut MySqlConnection, sql: &WitnessSql, queries: Vec<String>) -> Result<()> {
    let mut witnesses = read(conn, sql, queries).await?;
    witnesses.retain(|witness| !witness.is_needed());
    let delete = witnesses.iter().map(|witness| sql.delete(witness.id));
    script::run(conn, delete.collect()).await.map(drop)
}

/// Deletes the obsolete witnesses (marker rows left behind by a handler's own `COMMIT`) whose timestamp is in `times`.
/// See [`prune`].
pub(crate) async fn prune_at(tx: &mut MySqlTx, sql: &WitnessSql, times: &RecordTimes) -> Result<()> {
    let find = times.iter().map(|time| sql.at(*time)).collect();
    let witnesses: Vec<Uuid> = tx.script(find).await?.ids()?;
    prune(&mut tx.conn, sql, &witnesses).await
}
