//! Counts pending messages. Metrics gauges call this constantly, so like dequeues, counts use [scan
//! bounds](crate::pending::bounds) to skip deleted rows that can't be vacuumed yet.

use std::time::Instant;

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, PendingCounts, Result};

use super::PendingTable;
use super::bounds::{Bounds, BoundsTracker};
use super::row::state;
use super::sql::rows::{count_row, oldest_row};
use crate::connection::time;
use crate::driver::{Pool, Query, Row};

/// How many old messages a count looks up by id at most, so that its index scan can start after them.
const MAX_STRAGGLERS: u16 = 1_000;

/// Where a count starts its index scan, so that it can skip deleted rows.
#[derive(Clone, Default)]
pub(super) struct CountStart {
    timeline: String,
    /// The `created_at` at which the scan starts, in microseconds since the Unix epoch. The few older messages, such as
    /// dead letters, are listed in `stragglers` and looked up by id.
    bound: Option<i64>,
    stragglers: Vec<Uuid>,
}

impl CountStart {
    fn bind<'a>(&self, query: Query<'a>) -> Query<'a> {
        query
            .set("stragglers", self.stragglers.clone())
            .set("since", self.bound)
    }
}

impl<P: Pool> PendingTable<'_, P> {
    pub(crate) async fn count_all(&self, group: &ConsumerGroup) -> Result<PendingCounts> {
        let tracker = &self.state.groups.of(group).tracker;
        let bounds = tracker.bounds(self, group).await?;
        let began = Instant::now();
        let rows = if let Some(bounds) = bounds {
            self.count_within(group, &bounds, tracker).await?
        } else {
            let count = self.group_query(&self.sql.operators.count, group);
            self.inspect(&self.db.setups.read_committed, count).await?
        };
        tracker.record_search(began.elapsed());
        let mut counts = PendingCounts::default();
        for mut row in rows {
            let count: i64 = row.take(count_row::COUNT)?;
            let oldest = time(&mut row, count_row::OLDEST)?;
            counts.set(state(&mut row, count_row::STATE)?, count.unsigned_abs(), oldest);
        }
        Ok(counts)
    }

    async fn count_within(&self, group: &ConsumerGroup, bounds: &Bounds, tracker: &BoundsTracker) -> Result<Vec<Row>> {
        let earlier = tracker.count_start.lock().clone();
        let earlier = earlier.filter(|start| start.timeline == bounds.timeline);
        let query = (earlier.unwrap_or_default()).bind(self.group_query(&self.sql.bounds.oldest, group));
        let query = query.set("limit", i64::from(MAX_STRAGGLERS) + 1);

        let mut tx = self.db.begin_with(&self.db.setups.with_indexes).await?;
        let mut oldest = Vec::new();
        for mut row in tx.rows(query.set("settled", bounds.settled)).await? {
            oldest.push((row.take(oldest_row::ID)?, row.take(oldest_row::CREATED_AT)?));
        }
        let bound = oldest
            .get(usize::from(MAX_STRAGGLERS))
            .map_or(bounds.settled, |(_, time)| *time);
        oldest.retain(|(_, time)| *time < bound);
        let start = CountStart {
            timeline: bounds.timeline.clone(),
            bound: Some(bound),
            stragglers: oldest.into_iter().map(|(id, _)| id).collect(),
        };
        let query = start.bind(self.group_query(&self.sql.bounds.count_within_bounds, group));
        *tracker.count_start.lock() = Some(start);
        let rows = tx.rows(query).await?;
        tx.rollback().await?;
        Ok(rows)
    }
}
