//! The lanes in which a job waits.

use inbox_core::for_consumers::queue::{Lane, Owner};

use super::JobState;
use super::class::Tenant;
use crate::engine::options::Options;

impl JobState {
    /// Returns the lane in which the job waits while it is due: that of its route's limits and of its tenant.
    pub(crate) fn due_lane(&self, options: &Options, signature: &str) -> Lane {
        let mut lane = self.pending.read_lane();
        // A sample has found that we can run the job after all.
        if lane.is_skipped_by(signature) {
            lane.skips.clear();
        }
        if !self.class.is_from_backlog {
            let route = self.class.route.map(|route| &options.policies.limited_routes[route]);
            lane.owner = route.map_or(Owner::None, |route| route.owner.succeeding(&lane.owner));
        }
        lane.tenant = self.pending.read_notes().tenant.unwrap_or_default();
        lane
    }

    /// Returns the lane in which the job waits for a later attempt. It has no tenant, because a dequeue would otherwise
    /// have to search a lane for each tenant with a delayed job.
    pub(crate) fn waiting_lane(&self, options: &Options, signature: &str) -> Lane {
        self.apart_from_tenant(self.due_lane(options, signature))
    }

    /// Returns a waiting lane that names no route and no skip. A dead letter needs that, because an operator may retry it
    /// after any deployment.
    pub(crate) fn fresh_lane(&self) -> Lane {
        self.apart_from_tenant(Lane::of(self.pending.priority()))
    }

    fn apart_from_tenant(&self, mut lane: Lane) -> Lane {
        if self.class.tenant != Tenant::NONE {
            lane.owner = Owner::Tenants;
        }
        lane.without_tenant()
    }

    /// Returns whether the job has a tenant, but was dequeued from a [lane without one](Self::waiting_lane).
    pub(crate) fn is_outside_tenant_lane(&self) -> bool {
        self.class.tenant != Tenant::NONE && self.pending.read_lane().tenant.is_empty()
    }
}
