//! Lists a group's lanes, and binds the lanes of a dequeue.

use std::time::Instant;

use inbox_core::{ConsumerGroup, LaneQuota, Result};

use super::PendingTable;
use super::bounds::Bounds;
use super::row::text;
use crate::connection::values;
use crate::driver::{Pool, Query};

impl<P: Pool> PendingTable<'_, P> {
    pub(crate) async fn lanes(&self, group: &ConsumerGroup, before: Option<&str>, limit: u32) -> Result<Vec<String>> {
        let tracker = &self.state.groups.of(group).tracker;
        let bounds = tracker.bounds(self, group).await?;
        let query = |sql| self.group_query(sql, group).set("limit", i64::from(limit));
        let query = match (bounds.as_ref().and_then(|bounds| bounds.listing.as_ref()), before) {
            (Some(bounds), _) => query(&self.sql.lanes.lanes_within_bounds).set_listing(bounds, before),
            (None, Some(before)) => query(&self.sql.lanes.lanes_before).set("before", text(before)),
            (None, None) => query(&self.sql.lanes.last_lanes),
        };
        let began = Instant::now();
        let rows = self.db.run_with(&self.db.setups.in_index_order, query).await?;
        tracker.record_idle_search(began.elapsed());
        values(rows)
    }
}

impl Query<'_> {
    /// Binds the arguments of `one_lane`.
    pub(super) fn set_lane(self, LaneQuota { lane, quota }: &LaneQuota, bounds: Option<&Bounds>) -> Self {
        self.set("lane", text(lane))
            .set("quota", i64::from(*quota))
            .set("lane_floor", bounds.and_then(|bounds| bounds.of_lane(lane)))
    }

    /// Binds the arguments of `many_lanes`.
    pub(super) fn set_lanes(self, lanes: &[LaneQuota], bounds: Option<&Bounds>) -> Self {
        let column = |value: &dyn Fn(&LaneQuota) -> String| lanes.iter().map(value).collect::<Vec<_>>();
        let floor = |asked: &LaneQuota| Some(bounds?.of_lane(&asked.lane)?.to_string());
        self.set("lanes", column(&|asked| text(&asked.lane)))
            .set("quotas", column(&|asked| asked.quota.to_string()))
            .set("lane_floors", column(&|asked| floor(asked).unwrap_or_default()))
    }
}
