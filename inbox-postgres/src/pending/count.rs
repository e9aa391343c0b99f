//! Counts pending messages. Gauges do that all the time, so it uses the [bounds](crate::bounds) too.

use std::collections::HashMap;
use std::time::Instant;

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, PendingCounts, Result, Transactions};
use parking_lot::Mutex;

use super::row::{state, time};
use crate::bounds::Bounds;
use crate::driver::{Pool, Query, Row};
use crate::sql::MOST_STRAGGLERS;
use crate::store::PostgresInbox;

/// Where the last count of each group has begun.
#[derive(Default)]
pub(crate) struct CountStarts(Mutex<HashMap<ConsumerGroup, Start>>);

#[derive(Clone, Default)]
struct Start {
    timeline: String,
    /// In microseconds since 1970. Only the stragglers were created before.
    bound: Option<i64>,
    stragglers: Vec<Uuid>,
}

impl Start {
    fn bind<'a>(&self, query: Query<'a>) -> Query<'a> {
        query.bind(self.stragglers.clone()).bind(self.bound)
    }
}

impl<P: Pool> PostgresInbox<P> {
    pub(super) async fn count_all(&self, group: &ConsumerGroup) -> Result<PendingCounts> {
        let surveyor = self.shared.surveyors.of(group);
        let (bounds, began) = (surveyor.bounds(self, group).await?, Instant::now());
        let rows = if let Some(bounds) = bounds {
            self.count_within(group, &bounds).await?
        } else {
            let count = self.on_pending(&self.sql.pending.count, group);
            self.inspect_often(&self.shared.read_committed, count).await?
        };
        surveyor.spent(began.elapsed());
        let mut counts = PendingCounts::default();
        for mut row in rows {
            let count: i64 = row.take(1)?;
            counts.set(state(&mut row, 0)?, count.unsigned_abs(), time(&mut row, 2)?);
        }
        Ok(counts)
    }

    async fn count_within(&self, group: &ConsumerGroup, bounds: &Bounds) -> Result<Vec<Row>> {
        let starts = &self.shared.count_starts.0;
        let earlier = starts.lock().get(group).cloned();
        let earlier = earlier.filter(|start| start.timeline == bounds.timeline);
        let query = (earlier.unwrap_or_default()).bind(self.on_pending(&self.sql.bounds.oldest, group));

        let (mut tx, mut oldest) = (self.begin_with(&self.shared.with_indexes).await?, Vec::new());
        for mut row in tx.rows(query.bind(bounds.settled)).await? {
            oldest.push((row.take::<Uuid>(0)?, row.take::<i64>(1)?));
        }
        let bound = oldest.get(MOST_STRAGGLERS).map_or(bounds.settled, |(_, time)| *time);
        oldest.retain(|(_, time)| *time < bound);
        let start = Start {
            timeline: bounds.timeline.clone(),
            bound: Some(bound),
            stragglers: oldest.into_iter().map(|(id, _)| id).collect(),
        };
        let query = start.bind(self.on_pending(&self.sql.pending.count_within, group));
        starts.lock().insert(group.clone(), start);
        let rows = tx.rows(query).await?;
        self.rollback(tx).await?;
        Ok(rows)
    }
}
