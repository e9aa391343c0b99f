//! [`Writers`] polls `pg_locks` for transactions that may be writing messages. A scan bound must not advance past a row
//! that such a transaction could still commit (see [`Horizon`]).
//!
//! Polling is expensive: the server copies its entire lock table, and a backup holds a lock on every table. We
//! therefore only poll if the group has written enough new rows for the bounds to skip. An idle group never needs to
//! poll.
//!
//! Skipping a poll is always safe. The bounds just don't advance beyond the point that earlier polls showed to be safe.

use std::time::{Duration, Instant};

use inbox_core::{ConsumerGroup, LaneQuota, Result};

use super::SEARCHES_PER_SURVEY;
use super::horizon::{Horizon, Moment};
use crate::driver::Pool;
use crate::pending::PendingTable;
use crate::pending::sql::rows::writers_row;
use crate::transaction::PostgresTx;

/// Advancing the scan bounds requires an expensive poll of `pg_locks`. We wait until the group has this many new index
/// entries, because scanning past fewer costs almost nothing.
const MIN_NEW_ENTRIES: i64 = 100;

/// Running totals for the group's queries.
#[derive(Clone, Copy)]
pub(super) struct SearchTotals {
    pub(super) time: Duration,
    /// The highest position dequeued so far, among messages with an ordering key.
    pub(super) position: Option<i64>,
}

#[derive(Default)]
pub(super) struct Writers {
    horizon: Horizon,
    /// The server's time at the last poll of `pg_locks`.
    polled_at: Option<i64>,
    /// Don't poll `pg_locks` again until the group's total query time reaches this value. The slower the last poll was,
    /// the longer we wait, whether or not that poll let the scan bounds advance.
    next_poll_at: Duration,
}

impl Writers {
    /// Returns whether the server's clock has gone backward since the last poll of `pg_locks`.
    pub(super) fn is_ahead_of(&self, now: i64) -> bool {
        self.polled_at.is_some_and(|time| now < time)
    }

    /// Returns the latest moment before which no open transaction can still commit a message. Polls `pg_locks` first if
    /// a poll is due.
    pub(super) async fn settled<P: Pool>(
        &mut self,
        table: &PendingTable<'_, P>,
        tx: &mut PostgresTx<P>,
        group: &ConsumerGroup,
        lanes: &[LaneQuota],
        searches: SearchTotals,
    ) -> Result<Option<Moment>> {
        let settled = self.horizon.settled();
        let began = Instant::now();
        let is_due = match settled {
            _ if searches.time < self.next_poll_at => false,
            Some(moment) => has_grown_since(table, tx, group, lanes, moment.time).await?,
            None => true,
        };
        if !is_due {
            return Ok(settled);
        }

        let query = table
            .group_query(&table.sql.bounds.writers, group)
            .set("since", self.polled_at);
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

/// Returns whether the group may have gained enough index entries since `time` to justify polling `pg_locks`.
///
/// Deleted rows slow down scans too, but `count(*)` can't see them. We therefore scan the index range, and check how
/// much the server's counter of index entries read has increased.
async fn has_grown_since<P: Pool>(
    table: &PendingTable<'_, P>,
    tx: &mut PostgresTx<P>,
    group: &ConsumerGroup,
    lanes: &[LaneQuota],
    time: i64,
) -> Result<bool> {
    let sql = &table.sql.bounds;
    let before: Option<i64> = tx.value(table.db.query(&sql.entries_read.sql)).await?;
    let Some(before) = before else {
        return Ok(true);
    };
    let search = table
        .group_query(&sql.scan_entries, group)
        .set_lanes(lanes, None)
        .set("since", time)
        .set("limit", MIN_NEW_ENTRIES);
    tx.rows(search).await?;
    let after: Option<i64> = tx.value(table.db.query(&sql.entries_read.sql)).await?;
    Ok(after.is_none_or(|after| after - before >= MIN_NEW_ENTRIES))
}
