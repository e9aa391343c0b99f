//! Parks messages in a transaction of the store.

use std::time::Duration;

use inbox_core::{PendingMessage, Result};

use super::insert::{Inserts, NewRow};
use super::ordering::Queues;
use crate::row::Entry;
use crate::script::Protocol;
use crate::sql::Statements;
use crate::tx::MySqlTx;
use crate::unfinished;

pub(super) async fn park(
    tx: &mut MySqlTx,
    sql: &Statements,
    messages: &[(&PendingMessage, Duration)],
) -> Result<Vec<bool>> {
    let mut rows: Vec<NewRow> = messages
        .iter()
        .map(|&(pending, delay)| NewRow::new(pending, delay))
        .collect();
    if rows.is_empty() {
        return Ok(Vec::new());
    }
    let inserts = Inserts::new(&sql.pending, Protocol::Prepared, tx.max_allowed_packet().await?, &rows)?;
    let group = &messages[0].0.group;
    let inserted = inserts.insert_new(&mut tx.conn, &mut rows).await;
    let mut parked = vec![true; tx.close_if_broken(inserted)?];

    let rest = &rows[parked.len()..];
    let find = |row: &NewRow| sql.queue.find(group, row.pending.message.id.as_uuid());
    let old = Entry::select(tx, rest.iter().map(find).collect()).await?;
    for row in rest {
        let is_parked = inserts.replace(&mut tx.conn, row).await;
        parked.push(tx.close_if_broken(is_parked)?);
        if let Some(traces) = &mut tx.traces {
            traces.keep(group, row.pending.message.id.as_uuid());
        }
    }
    let keys = old.into_iter().filter_map(|entry| entry.ordering_key).collect();
    Queues::new(tx, sql, group).hand_over(keys).await?;
    let times = tx.unfinished.clone();
    unfinished::dismiss_at(tx, &sql.records, &times).await?;
    Ok(parked)
}
