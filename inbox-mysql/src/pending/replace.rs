//! Replaces and deletes pending messages, between the application's statements.
//!
//! At REPEATABLE READ, a lock on a missing row covers its whole gap in the index, so transactions with different timers would
//! deadlock. So each call first inserts a placeholder unless the row exists, and then locks only that one row.

use inbox_core::store::{Due, UnfinishedEnqueues};
use inbox_core::{Error, Key, PendingMessage, PendingState, Result, from_ticks};
use sqlx::MySqlConnection;

use super::insert::{Inserts, NewRow};
use crate::error;
use crate::row::{self, MICROSECOND};
use crate::script::{self, Protocol, REQUEST_SIZE, get};
use crate::store::MySqlInbox;

impl MySqlInbox {
    /// Notes in `enqueues` whether the change is half done.
    pub(super) async fn replace_on(
        &self,
        conn: &mut MySqlConnection,
        enqueues: &mut UnfinishedEnqueues,
        key: &Key,
        new: Option<(&PendingMessage, Due)>,
    ) -> Result<Option<PendingMessage>> {
        let (sql, sending) = (
            self.qualified_statements(conn).await?,
            self.sending_for_caller(conn).await?,
        );
        let (group, id) = (key.group(), key.id().as_uuid());
        enqueues.begin();
        let removed = sending.run(conn, sql.pending.remove(group, id)).await;
        let removed = removed.map_err(error::of_statement)?.rows;
        let [found] = &removed[..] else {
            return Err(Error::not_enqueued(key));
        };
        let previous = Some(row::message(found, group)?).filter(|previous| previous.state != PendingState::Leased);

        if let Some(ordering_key) = previous.as_ref().and_then(|previous| previous.ordering_key.as_deref()) {
            // See `ordering`. A sweep finds a message that the caller's snapshot hides.
            let next = sql
                .pending
                .next_waiting(group, ordering_key.as_bytes(), get(found, 14)?);
            let next = script::run(conn, vec![next]).await.map_err(error::of_statement)?;
            let unmark = next
                .ids::<Vec<_>>()?
                .into_iter()
                .map(|id| sql.pending.unmark(group, id));
            sending.run(conn, unmark.collect()).await.map_err(error::of_statement)?;
        }
        if let Some((message, due)) = new {
            let now = from_ticks(get(found, 15)?, MICROSECOND).unwrap_or(std::time::UNIX_EPOCH);
            let mut rows = [NewRow::new(message, due.delay(now))];
            let limit = match rows[0].size_in(Protocol::Text) {
                ..=REQUEST_SIZE => REQUEST_SIZE,
                _ => script::max_allowed_packet(conn).await?,
            };
            let inserts = Inserts::new(&sql.pending, Protocol::Text, limit, &rows)?;
            if inserts.insert_new(conn, &mut rows).await? == 0 {
                return Err(Error::not_enqueued(key));
            }
        }
        enqueues.finish();
        Ok(previous)
    }
}
