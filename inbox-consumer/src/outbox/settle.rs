//! [`Outcomes`]: collects the publish results of a batch, and applies them to the store.

use std::sync::Arc;
use std::time::Duration;

use inbox_core::for_consumers::queue::Lane;
use inbox_core::{AfterUpdate, Error, Lease, Result, Update, for_consumers};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::destinations::Destinations;
use crate::engine::job::Job;
use crate::engine::job::decision::{Decision, Done};
use crate::engine::parts::Parts;
use crate::engine::planner::DueTimes;
use crate::engine::planner::missing_destinations::lane_of;
use crate::engine::source::store;
use crate::engine::worker::ResultCollector;

/// After a batch gets no response from the broker, the relay holds off dequeuing for this long. That gives other
/// relays, which may be able to reach the broker, time to poll for the postponed messages.
const QUIET_PERIOD: Duration = Duration::from_millis(750);

#[derive(Default)]
pub(super) struct Outcomes {
    pub(super) confirmed: Vec<Job>,
    pub(super) rejected: Vec<(Job, Error)>,
    /// Messages that were not published because an earlier message with their key is unconfirmed, their lease has
    /// expired, or the relay is stopping.
    pub(super) unsent: Vec<Job>,
    /// Messages to retry later, with the reason. Either their publish call failed, or their destination is backing off.
    postponed: Vec<(Job, Arc<str>)>,
    /// Messages whose destination is missing, with the lane in which they wait for it, and the reason.
    without_destination: Vec<(Job, Lane, Arc<str>)>,
    /// The most recent transient publish error.
    pub(super) outage: Option<Error>,
}

impl Outcomes {
    pub(super) fn postpone(&mut self, job: Job, reason: &Arc<str>) {
        self.postponed.push((job, Arc::clone(reason)));
    }

    pub(super) fn wait_for_destination(&mut self, job: Job, destination: &str, reason: &Arc<str>) {
        let lane = lane_of(destination, job.pending.priority());
        self.without_destination.push((job, lane, Arc::clone(reason)));
    }

    /// Writes the batch's results to the store:
    ///
    /// - Messages that the broker confirmed are deleted.
    /// - Messages that the broker rejected become dead letters.
    /// - Postponed messages get a later due time.
    /// - Messages whose destination is missing move to its lane.
    /// - Unsent messages have their leases released, so that any relay can dequeue them again.
    pub(super) async fn settle(self, parts: &Parts, destinations: &Mutex<Destinations>) -> Result<DueTimes> {
        let (shard, mut due_times) = (&parts.shards[0], DueTimes::now());
        let has_response = !self.confirmed.is_empty() || !self.rejected.is_empty();
        destinations.lock().report(&parts.broker_health, Instant::now());
        if let Some(outage) = &self.outage {
            parts.broker_health.warn(outage);
        }
        if has_response || !self.postponed.is_empty() {
            due_times.quiet = Some(if has_response { Duration::ZERO } else { QUIET_PERIOD });
        }

        if !self.confirmed.is_empty() {
            let confirmed = leases(&self.confirmed);
            shard
                .health
                .retry(|| for_consumers::finish(&shard.inbox, &confirmed))
                .await?;
        }
        let mut results = ResultCollector::new(parts, shard);
        for job in self.confirmed {
            results.apply(job, Decision::Done(Done::Processed)).await?;
        }
        results.report();
        for (job, error) in self.rejected {
            results.apply(job, Decision::Dead(error)).await?;
        }
        let mut updates: Vec<Update> = leases(&self.unsent).into_iter().map(Update::release).collect();
        if !self.postponed.is_empty() {
            let delay = destinations.lock().delay(self.postponed.len(), Instant::now());
            due_times.due.push(delay);
            for (job, reason) in &self.postponed {
                updates.push(postponement(job, &job.fresh_lane(), delay, reason));
            }
        }
        for (job, lane, reason) in &self.without_destination {
            updates.push(postponement(job, lane, Duration::ZERO, reason));
        }
        store::give_back(shard, &updates).await?;
        Ok(due_times)
    }
}

fn postponement(job: &Job, lane: &Lane, delay: Duration, reason: &str) -> Update {
    let update = Update::new(job.message().lease(), AfterUpdate::Due(delay)).lane(lane.to_string());
    update.error(reason).notes(job.pending.read_notes().to_json())
}

fn leases(jobs: &[Job]) -> Vec<Lease> {
    jobs.iter().map(|job| job.message().lease()).collect()
}
