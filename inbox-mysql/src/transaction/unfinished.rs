//! Finds the messages whose records a handler has committed before they were processed.
//!
//! A message is *unfinished* while a stored [witness](crate::witness) lists it, its record has the witness's time, and
//! it is not pending. So parking, forgetting and purging end this, also in older programs, and processing it later
//! changes the time. Nobody has to change a list.

use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Delivery, Health, Lease, PendingState, Processed, Purge, Result, Transactions};
use sqlx::mysql::MySqlRow;
use sqlx::{MySqlConnection, Row};

use crate::claim::find_records;
use crate::error;
use crate::row::ticks;
use crate::script::{self, Replies, get, parse};
use crate::sql::{List, ReadLock, Records};
use crate::store::MySqlInbox;
use crate::tx::MySqlTx;

/// How many witnesses `check` reads.
const CHECKED_WITNESSES: u32 = 1_000;

/// How many messages of a group `check` names.
const NAMED_MESSAGES: usize = 10;

/// The times of some records, in microseconds since 1970. They are sorted, so that locks cannot deadlock.
pub(crate) type Times = BTreeSet<i64>;

/// Returns the times of those records that are unfinished.
pub(crate) fn times<'p>(records: impl IntoIterator<Item = &'p Processed>) -> Times {
    let unfinished = records.into_iter().filter(|record| record.is_unfinished);
    unfinished.filter_map(|record| record.at.map(ticks)).collect()
}

/// A stored witness.
struct Witness {
    id: Uuid,
    time: i64,
    /// Its messages that are still unfinished. Older programs, and tables without answers, keep no list.
    list: Option<List>,
}

impl Witness {
    fn from_row(row: &MySqlRow) -> Result<Self> {
        let list: Option<&[u8]> = row.try_get_unchecked("answer").unwrap_or_default();
        Ok(Self {
            id: get(row, 0)?,
            time: get(row, 1)?,
            list: list.and_then(List::decode),
        })
    }

    fn is_needed(&self) -> bool {
        self.list.as_ref().is_some_and(|list| !list.ids.is_empty())
    }
}

async fn run(conn: &mut MySqlConnection, statements: Vec<String>) -> Result<Replies> {
    script::run(conn, statements).await.map_err(error::of_statement)
}

/// Runs queries that select witnesses, and finds their unfinished messages.
async fn read(conn: &mut MySqlConnection, sql: &Records, queries: Vec<String>) -> Result<Vec<Witness>> {
    let rows = run(conn, queries).await?.rows;
    let mut witnesses: Vec<Witness> = rows.iter().map(Witness::from_row).collect::<Result<_>>()?;
    let candidates = witnesses.iter().enumerate().filter_map(|(number, witness)| {
        let list = witness.list.as_ref()?;
        Some(sql.not_pending_at(number, &list.group, witness.time))
    });
    let mut unchanged: HashSet<(u64, Uuid)> = HashSet::new();
    for row in &run(conn, candidates.collect()).await?.rows {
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
    sql: &Records,
    group: &ConsumerGroup,
    times: &Times,
) -> Result<HashSet<Uuid>> {
    let witnesses = read(conn, sql, times.iter().map(|time| sql.witnesses.at(*time)).collect()).await?;
    let lists = witnesses.into_iter().filter_map(|witness| witness.list);
    Ok(lists
        .filter(|list| list.group == *group)
        .flat_map(|list| list.ids)
        .collect())
}

/// Deletes those of these witnesses that have no unfinished message.
pub(crate) async fn dismiss(conn: &mut MySqlConnection, sql: &Records, witnesses: &[Uuid]) -> Result<()> {
    // Without the locks, two transactions that park the last two messages would each leave the witness to the other.
    let locks = witnesses.iter().map(|id| sql.witnesses.find(*id, ReadLock::Exclusive));
    let mut witnesses = read(conn, sql, locks.collect()).await?;
    witnesses.retain(|witness| !witness.is_needed());
    let delete = witnesses.iter().map(|witness| sql.witnesses.delete(witness.id));
    run(conn, delete.collect()).await.map(drop)
}

/// [Dismisses](dismiss) the witnesses with these times.
pub(crate) async fn dismiss_at(tx: &mut MySqlTx, sql: &Records, times: &Times) -> Result<()> {
    let find = times.iter().map(|time| sql.witnesses.at(*time)).collect();
    let witnesses: Vec<Uuid> = tx.script(find).await?.ids()?;
    dismiss(&mut tx.conn, sql, &witnesses).await
}

/// Deletes old witnesses that have no unfinished message.
pub(crate) async fn purge(tx: &mut MySqlTx, sql: &Records, purge: &Purge) -> Result<()> {
    let old = sql.witnesses.oldest(purge.older_than, purge.step.get());
    let mut witnesses = read(&mut tx.conn, sql, vec![old]).await?;
    witnesses.retain(|witness| !witness.is_needed());
    let delete = witnesses.iter().map(|witness| sql.witnesses.delete(witness.id));
    tx.script(delete.collect()).await.map(drop)
}

/// Erases the [traces](crate::witness) of messages whose handlers have succeeded.
pub(crate) async fn mark_processed(store: &MySqlInbox, group: &ConsumerGroup, deliveries: &[Delivery]) -> Result<()> {
    let (sql, mut tx) = (&store.sql, store.begin_own().await?);
    let ids: Vec<Uuid> = deliveries.iter().map(|delivery| delivery.id().as_uuid()).collect();
    let found = find_records(&mut tx.conn, &sql.records, group, &ids, ReadLock::Exclusive).await?;
    let mut statements = Vec::new();
    for delivery in deliveries {
        let id = delivery.id();
        if found
            .records
            .get(&id.as_uuid())
            .is_some_and(|record| record.is_unfinished)
        {
            statements.push(sql.records.advance_time(group, id.as_uuid()));
        } else if let Some(token) = delivery.token() {
            let lease = Lease { id, token, attempt: 0 };
            statements.push(sql.pending.settle(group, &lease, PendingState::Dead));
        }
    }
    tx.script(statements).await?;
    dismiss_at(&mut tx, &sql.records, &times(found.records.values())).await?;
    store.commit(tx).await
}

/// Reports the witnesses that are left. These are warnings, because other messages can be processed.
pub(crate) async fn report(store: &MySqlInbox, tx: &mut MySqlTx, health: &mut Health) -> Result<()> {
    let sql = &store.sql.records;
    let all = sql.witnesses.oldest(Duration::ZERO, CHECKED_WITNESSES);
    let witnesses = read(&mut tx.conn, sql, vec![all]).await?;

    let without_list = witnesses.iter().filter(|witness| witness.list.is_none()).count();
    if without_list > 0 {
        health.warning(
            format!(
                "handlers have committed {without_list} transactions that nobody has finished, and their messages are \
                 not known: some may have a record but no effects"
            ),
            format!(
                "look up the times in the group {} of {}, and check the effects of the records just before them",
                ConsumerGroup::internal(),
                store.sql.schema.table
            ),
        );
    }
    let mut lists: Vec<List> = witnesses.into_iter().filter_map(|witness| witness.list).collect();
    lists.retain(|list| !list.ids.is_empty());
    lists.sort_by(|one, other| one.group.cmp(&other.group));
    for lists in lists.chunk_by(|one, next| one.group == next.group) {
        let ids = || lists.iter().flat_map(|list| &list.ids);
        let named: Vec<String> = ids().take(NAMED_MESSAGES).map(Uuid::to_string).collect();
        health.warning(
            format!(
                "a handler of the group {} has committed the records of unfinished messages ({}), such as {}",
                lists[0].group,
                ids().count(),
                named.join(", ")
            ),
            "a consumer makes each a dead letter when it is delivered again; otherwise, check its effects, and forget \
             it to process it again",
        );
    }
    Ok(())
}
