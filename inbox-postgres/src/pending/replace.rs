//! Replaces or deletes a pending message inside the caller's transaction.

use std::time::Duration;

use inbox_core::store::Due;
use inbox_core::{Error, ErrorKind, Key, PendingMessage, Result, duration_to_micros};

use super::PendingTable;
use super::park::check_size;
use super::row::{bind_message, read, text};
use super::sql::signatures::replaced_row;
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
                let hand_over = table.group_query(&table.sql.replace.hand_over, key.group());
                rows(conn, hand_over.bind(ordering_key.as_str()).bind(position)).await?;
            }
            return Ok(Some(previous));
        }
        let text = format!("other transactions keep changing {key}; run the transaction again");
        Err(Error::new(ErrorKind::Conflict, text))
    }

    fn replace_query<'q>(&self, key: &'q Key, new: Option<(&'q PendingMessage, Due)>) -> Query<'q> {
        let Some((
            PendingMessage {
                message, lane, notes, ..
            },
            due,
        )) = new
        else {
            return self.message_query(&self.sql.replace.delete, key);
        };
        let (delay, time) = match due {
            Due::After(delay) => (delay, None),
            Due::At(time) => (Duration::ZERO, Some(ticks(time))),
        };
        let query = self.message_query(&self.sql.replace.store, key).bind(message.token);
        bind_message(query, message)
            .bind(message.published_at.map(ticks))
            .bind(duration_to_micros(delay))
            .bind(time)
            .bind(text(lane))
            .bind(text(notes))
    }
}
