//! Lists a group's lanes, and binds the lanes of a dequeue.

use inbox_core::{ConsumerGroup, LaneQuota, Result};

use super::PendingTable;
use super::bounds::Bounds;
use super::row::text;
use crate::connection::values;
use crate::driver::{Pool, Query};

impl<P: Pool> PendingTable<'_, P> {
    pub(crate) async fn lanes(&self, group: &ConsumerGroup, before: Option<&str>, limit: u32) -> Result<Vec<String>> {
        let query = |sql| self.group_query(sql, group).bind(i64::from(limit));
        let query = match before {
            Some(before) => query(&self.sql.lanes.before).bind(text(before)),
            None => query(&self.sql.lanes.last),
        };
        values(self.db.run_with(&self.db.setups.in_index_order, query).await?)
    }
}

impl Query<'_> {
    /// Binds the next three arguments: a lane's name, its quota, and the earliest due time to scan in it.
    pub(super) fn bind_lane(self, LaneQuota { lane, quota }: &LaneQuota, bounds: Option<&Bounds>) -> Self {
        let lowest = bounds.and_then(|bounds| bounds.of_lane(lane));
        self.bind(text(lane)).bind(i64::from(*quota)).bind(lowest)
    }

    /// Like [`bind_lane`](Self::bind_lane), but binds arrays.
    pub(super) fn bind_lanes(self, lanes: &[LaneQuota], bounds: Option<&Bounds>) -> Self {
        let lowest = |asked: &LaneQuota| Some(bounds?.of_lane(&asked.lane)?.to_string());
        self.bind(lanes.iter().map(|asked| text(&asked.lane)).collect::<Vec<_>>())
            .bind(lanes.iter().map(|asked| asked.quota.to_string()).collect::<Vec<_>>())
            .bind(
                lanes
                    .iter()
                    .map(|asked| lowest(asked).unwrap_or_default())
                    .collect::<Vec<_>>(),
            )
    }
}
