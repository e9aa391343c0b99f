//! Replaces or deletes a pending message inside the caller's transaction.

use std::time::Duration;

use inbox_core::store::Due;
use inbox_core::{Error, ErrorKind, Key, PendingMessage, Result};

use super::PendingTable;
use super::park::check_size;
use super::row::{bind_message, read};
use super::sql::rows::replaced_row;
use crate::connection::{rows, single_row, ticks};
use crate::driver::{Connection, Pool, Query};
use crate::transaction::Identity;

/// The maximum number of attempts. A retry is only needed when another transaction has just committed a change to the
/// same message.
const MAX_ATTEMPTS: usize = 20;

impl<P: Pool> PendingTable<'_, P> {
    pub(crate) async fn replace_on<C: Connection>(
        &self,
        conn: &mut C,
        identity: &mut Option<Identity>,
        key: &Key,
        new: Option<(&PendingMessage, Due)>,
    ) -> Result<Option<PendingMessage>> {
        new.map_or(Ok(()), |(pending, _)| check_size(&pending.message))?;
        let table = self.with_qualified_names(conn).await?;
        for _ in 0..MAX_ATTEMPTS {
            let mut row = single_row(rows(conn, table.replace_query(key, new)).await?)?;
            Identity::remember_from(identity, &mut row, replaced_row::IDENTITY)?;
            self.state.size.set(row.take(replaced_row::TABLE_SIZE)?);
            if row.take::<i64>(replaced_row::IS_DONE)? == 0 {
                continue;
            }
            let Some(position) = row.take::<Option<i64>>(replaced_row::POSITION)? else {
                return Ok(None);
            };
            let previous = read(row, key.group())?;
            if let Some(ordering_key) = &previous.ordering_key {
                let hand_over = table.group_query(&table.sql.ordering.after_removal, key.group());
                rows(
                    conn,
                    hand_over.set("key", ordering_key.as_str()).set("position", position),
                )
                .await?;
            }
            return Ok(Some(previous));
        }
        let text = format!("other transactions keep changing {key}; run the transaction again");
        Err(Error::new(ErrorKind::Conflict, text))
    }

    fn replace_query<'q>(&self, key: &'q Key, new: Option<(&'q PendingMessage, Due)>) -> Query<'q> {
        let Some((pending, due)) = new else {
            return self.message_query(&self.sql.replace.delete, key);
        };
        let (delay, time) = match due {
            Due::After(delay) => (delay, None),
            Due::At(time) => (Duration::ZERO, Some(ticks(time))),
        };
        bind_message(self.group_query(&self.sql.replace.replace, key.group()), pending, delay)
            .set("id", key.id().as_uuid())
            .set("token", pending.message.token)
            .set("due_at", time)
    }
}
