//! Replaces and deletes pending messages, between the application's statements.
//!
//! At REPEATABLE READ, a lock on a missing row covers its whole gap in the index, so transactions with different timers would
//! deadlock. So each call first inserts a placeholder unless the row exists, and then locks only that one row.

use inbox_core::store::{Due, UnfinishedEnqueues};
use inbox_core::{Error, Key, PendingMessage, PendingState, Result, from_ticks};
use sqlx::MySqlConnection;

use super::insert::{Inserts, NewRow};
use super::{PendingMessages, row};
use crate::connection::script::{self, get};
use crate::schema::fragments::MICROSECOND;

impl PendingMessages {
    /// Notes in `enqueues` whether the change is half done.
    pub(crate) async fn replace(
        &self,
        conn: &mut MySqlConnection,
        enqueues: &mut UnfinishedEnqueues,
        key: &Key,
        new: Option<(&PendingMessage, Due)>,
    ) -> Result<Option<PendingMessage>> {
        let sql = self.qualified_statements(conn).await?;
        let send_mode = self.sessions.send_mode_for_caller(conn).await?;
        let group = key.group();
        let id = key.id().as_uuid();
        enqueues.begin();
        let removed = send_mode.run(conn, sql.pending.remove(group, id)).await?.rows;
        let [found] = &removed[..] else {
            return Err(Error::not_enqueued(key));
        };
        let previous = Some(row::message(found, group)?).filter(|previous| previous.state != PendingState::Leased);

        if let Some(ordering_key) = previous.as_ref().and_then(|previous| previous.ordering_key.as_deref()) {
            // See `ordering`. A sweep finds a message that the caller's snapshot hides.
            let position = get(found, row::POSITION)?;
            let next = sql.pending.next_waiting(group, ordering_key.as_bytes(), position);
            let next: Vec<_> = script::run(conn, vec![next]).await?.ids()?;
            let unmark = next.into_iter().map(|id| sql.pending.unmark(group, id));
            send_mode.run(conn, unmark.collect()).await?;
        }
        if let Some((message, due)) = new {
            let now = from_ticks(get(found, row::SERVER_TIME)?, MICROSECOND).unwrap_or(std::time::UNIX_EPOCH);
            let mut rows = [NewRow::new(message, due.delay(now))];
            let inserts = Inserts::as_text(conn, &sql.pending, &rows).await?;
            if inserts.insert_new(conn, &mut rows).await? == 0 {
                return Err(Error::not_enqueued(key));
            }
        }
        enqueues.finish();
        Ok(previous)
    }
}
