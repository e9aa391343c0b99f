//! Replaces and deletes pending messages, such as timers, in the application's transaction.
//!
//! At REPEATABLE READ, locking a missing row takes a gap lock, so transactions that set different timers would
//! deadlock. To avoid this, each call first inserts a placeholder if the row does not exist, and then locks only that
//! row.

use inbox_core::store::{Due, UnfinishedEnqueues};
use inbox_core::{Error, Key, PendingMessage, PendingState, Result, from_ticks};
use sqlx::MySqlConnection;

use super::insert::{Inserts, NewRow};
use super::{PendingMessages, row};
use crate::connection::script::{self, SendMode, get};
use crate::connection::{last_insert_id, statement_log};
use crate::error;
use crate::schema::fragments::MICROSECOND;
use crate::transaction::Owner;

impl PendingMessages {
    /// Deletes the pending message for `key`, inserts `new` if given, and returns the previous message.
    ///
    /// `enqueues` counts the calls that have not finished, so that the commit can be refused if this call is
    /// interrupted halfway.
    pub(crate) async fn replace(
        &self,
        conn: &mut MySqlConnection,
        owner: Owner,
        enqueues: &mut UnfinishedEnqueues,
        key: &Key,
        new: Option<(&PendingMessage, Due)>,
    ) -> Result<Option<PendingMessage>> {
        let sql = self.qualified_statements(conn).await?;
        let send_mode = SendMode::for_caller(self.sessions.features_for_caller(conn).await?);
        let group = key.group();
        let id = key.id().as_uuid();
        enqueues.begin();
        let removed = last_insert_id::preserving(conn, send_mode, sql.pending.remove(group, id)).await;
        let removed = removed.map_err(error::of_statement)?.rows;
        let [found] = &removed[..] else {
            return Err(Error::not_enqueued(key));
        };
        let previous = Some(row::message(found, group)?).filter(|previous| previous.state != PendingState::Leased);

        if let Some(ordering_key) = previous.as_ref().and_then(|previous| previous.ordering_key.as_deref()) {
            // The next message with this ordering key may have the `is_behind` flag, which hides it from consumers.
            // Clear the flag, because the message ahead is gone. A second connection may be unavailable, and does not
            // see the application's own uncommitted messages. A periodic cleanup (`sweep`) then clears the flag later.
            let position = get(found, row::POSITION)?;
            let next = sql.pending.next_waiting(group, ordering_key.as_bytes(), position);
            let find = async |conn: &mut MySqlConnection| script::run(conn, vec![next]).await?.ids::<Vec<_>>();
            let next = match owner {
                Owner::Store => find(conn).await?,
                Owner::Application => self.sessions.look_up(find).await.unwrap_or_default(),
            };
            let unmark = next.into_iter().map(|id| sql.pending.unmark(group, id));
            send_mode.run(conn, unmark.collect()).await?;
        }
        if let Some((message, due)) = new {
            let now = from_ticks(get(found, row::SERVER_TIME)?, MICROSECOND).unwrap_or(std::time::UNIX_EPOCH);
            let mut rows = [NewRow::new(message, due.delay(now))];
            let inserts = Inserts::as_text(conn, &sql.pending, send_mode, &rows).await?;
            if inserts.insert_new(conn, &mut rows).await? == 0 {
                return Err(Error::not_enqueued(key));
            }
        }
        enqueues.finish();
        Ok(previous)
    }

    /// Stores how a message ended in its record, if the table and the user's privileges allow that. A rejected statement
    /// does not abort the transaction.
    ///
    /// A cancellation calls this after [`replace`](Self::replace), so this too prepares no statement and survives `USE`.
    pub(crate) async fn write_outcome(&self, conn: &mut MySqlConnection, key: &Key, outcome: &[u8]) -> Result<()> {
        let write = self
            .qualified_statements(conn)
            .await?
            .records
            .write_outcome(key, outcome);
        // The outcome holds errors, which can quote a payload.
        match statement_log::hidden(script::try_run(conn, vec![write])).await {
            Err(error) if !error::is_column_unavailable(&error) => Err(error::of_statement(error)),
            _ => Ok(()),
        }
    }
}
