//! Makes postponed messages due.

use std::time::SystemTime;

use inbox_core::{ConsumerGroup, Result, from_ticks, to_ticks};

use super::execute;
use crate::SqliteInbox;
use crate::row::query;
use crate::sql::MILLISECOND;

/// The search can pass over many other messages, so it runs without the write lock.
pub(super) async fn bring_forward(
    store: &SqliteInbox,
    group: &ConsumerGroup,
    reason: &str,
    from: SystemTime,
    limit: u32,
) -> Result<Vec<SystemTime>> {
    let params = (
        group.as_str().to_owned(),
        reason.to_owned(),
        to_ticks(from, MILLISECOND),
        limit,
    );
    let search = store.read("look for postponed messages", move |table, connection| {
        query(connection, &table.sql.pending.find_postponed, params, |row| {
            row.try_into()
        })
    });
    let found: Vec<(i64, i64, i64)> = search.await?;
    let times = found
        .iter()
        .filter_map(|(_, _, due)| from_ticks(*due, MILLISECOND))
        .collect();
    if !found.is_empty() {
        let change = store.write("make postponed messages due", move |table, tx| {
            for (position, token, _) in found {
                execute(tx, &table.sql.pending.bring_forward, (position, token))?;
            }
            Ok(())
        });
        change.await?;
    }
    Ok(times)
}
