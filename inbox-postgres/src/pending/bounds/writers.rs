//! [`Writers`]: looks at the transactions that may be writing messages, if that pays.
//!
//! For each look, the server copies all its locks, and a backup has one for each table. All that a look gains is to let bounds
//! pass what the group has written since the settled moment. So an idle group needs none.
//!
//! Leaving a look out is always safe: a settled moment stays settled, and the bounds stay in front of it.

use std::time::{Duration, Instant};

use inbox_core::{ConsumerGroup, Result};

use super::SEARCHES_PER_SURVEY;
use super::horizon::{Horizon, Moment};
use crate::driver::Pool;
use crate::pending::PendingTable;
use crate::pending::sql::bounds::writers_row;
use crate::transaction::PostgresTx;

/// Fewer index entries than this cost a search next to nothing.
const MIN_NEW_ENTRIES: i64 = 100;

/// What the group's searches have done so far.
#[derive(Clone, Copy)]
pub(super) struct SearchTotals {
    pub(super) time: Duration,
    /// The highest position that they have taken.
    pub(super) position: Option<i64>,
}

#[derive(Default)]
pub(super) struct Writers {
    horizon: Horizon,
    /// The server's time at the last look.
    polled_at: Option<i64>,
    /// The next look waits until [`SearchTotals::time`] has reached this. So slow looks are rare, also if they settle nothing.
    next_poll_at: Duration,
}

impl Writers {
    /// Returns whether the server's clock has gone back behind the last look.
    pub(super) fn is_ahead_of(&self, now: i64) -> bool {
        self.polled_at.is_some_and(|time| now < time)
    }

    /// Returns the latest settled moment, after a look if one is due.
    pub(super) async fn settled<P: Pool>(
        &mut self,
        table: &PendingTable<'_, P>,
        tx: &mut PostgresTx<P>,
        group: &ConsumerGroup,
        searches: SearchTotals,
    ) -> Result<Option<Moment>> {
        let settled = self.horizon.settled();
        let began = Instant::now();
        let is_due = match settled {
            _ if searches.time < self.next_poll_at => false,
            Some(moment) => has_grown_since(table, tx, group, moment.time).await?,
            None => true,
        };
        if !is_due {
            return Ok(settled);
        }

        let query = table.group_query(&table.sql.bounds.writers, group).bind(self.polled_at);
        let mut row = tx.row(query).await?;
        let now = Moment {
            time: row.take(writers_row::NOW)?,
            position: searches.position.max(row.take(writers_row::NEWEST_POSITION)?),
        };
        let writers: String = row.take(writers_row::WRITERS)?;
        let writers = writers.split_whitespace().map(Into::into).collect();
        self.polled_at = Some(now.time);
        self.next_poll_at = searches.time + began.elapsed() * SEARCHES_PER_SURVEY;
        Ok(self.horizon.advance(now, writers))
    }
}

/// Returns whether the group may have enough index entries after a time to be worth a look.
///
/// No query returns the rows that other processes have deleted, but the server counts the entries that a search passes.
async fn has_grown_since<P: Pool>(
    table: &PendingTable<'_, P>,
    tx: &mut PostgresTx<P>,
    group: &ConsumerGroup,
    time: i64,
) -> Result<bool> {
    let sql = &table.sql.bounds;
    let before: Option<i64> = tx.value(table.db.query(&sql.entries_read)).await?;
    let Some(before) = before else {
        return Ok(true);
    };
    let search = table
        .group_query(&sql.scan_entries, group)
        .bind(time)
        .bind(MIN_NEW_ENTRIES);
    tx.rows(search).await?;
    let after: Option<i64> = tx.value(table.db.query(&sql.entries_read)).await?;
    Ok(after.is_none_or(|after| after - before >= MIN_NEW_ENTRIES))
}
