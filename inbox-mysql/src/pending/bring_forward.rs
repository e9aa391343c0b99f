//! Makes postponed messages due. They keep waiting, so their [queues](super::ordering) stay as they are.

use std::time::SystemTime;

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Result, Transactions, from_ticks};

use crate::row::{MICROSECOND, ticks};
use crate::script::get;
use crate::sql::for_ids;
use crate::store::MySqlInbox;

pub(super) async fn bring_forward(
    store: &MySqlInbox,
    group: &ConsumerGroup,
    reason: &str,
    from: SystemTime,
    limit: u32,
) -> Result<Vec<SystemTime>> {
    let sql = &store.sql.bring_forward;
    let mut tx = store.begin_own().await?;
    let found = tx.script(vec![sql.find(group, reason, ticks(from), limit)]).await?;
    let ids: Vec<Uuid> = found.ids()?;
    let locked = tx.script(for_ids(&ids, |ids| sql.lock(group, reason, ids))).await?;
    let locked: Vec<Uuid> = locked.ids()?;
    tx.script(for_ids(&locked, |ids| sql.change(group, ids))).await?;
    store.commit(tx).await?;
    let mut times = Vec::new();
    for row in &found.rows {
        times.extend(from_ticks(get(row, 1)?, MICROSECOND));
    }
    Ok(times)
}
