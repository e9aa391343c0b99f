//! [`Outcomes`]: collects the publish results of a batch, and applies them to the store.

use std::sync::Arc;
use std::time::Duration;

use inbox_core::{Error, Lease, Result, for_consumers};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::destinations::Destinations;
use crate::engine::job::Job;
use crate::engine::job::decision::{Decision, Done};
use crate::engine::parts::Parts;
use crate::engine::source::store;
use crate::engine::worker::{DueTimes, ResultCollector};

/// After a batch gets no response from the broker, the relay holds off dequeuing for this long. That gives other
/// relays, which may be able to reach the broker, time to poll for the postponed messages.
const QUIET_PERIOD: Duration = Duration::from_millis(750);

/// The maximum number of distinct postponement reasons per batch, since each costs a store request. Messages with
/// further reasons share a generic one.
const MAX_REASONS: usize = 4;

#[derive(Default)]
pub(super) struct Outcomes {
    pub(super) confirmed: Vec<Job>,
    pub(super) rejected: Vec<(Job, Error)>,
    /// Messages that were not published because an earlier message with their key is unconfirmed, their lease has
    /// expired, or the relay is stopping.
    pub(super) unsent: Vec<Job>,
    /// Messages to retry later, grouped by reason. Either their publish call failed, or their destination is backing
    /// off.
    postponed: Vec<(Arc<str>, Vec<Job>)>,
    /// The most recent transient publish error.
    pub(super) outage: Option<Error>,
}

impl Outcomes {
    pub(super) fn postpone(&mut self, job: Job, reason: &Arc<str>) {
        if let Some((_, jobs)) = self.postponed.iter_mut().find(|(known, _)| known == reason) {
            jobs.push(job);
        } else if let Some((_, jobs)) = self.postponed.get_mut(MAX_REASONS) {
            jobs.push(job);
        } else if self.postponed.len() == MAX_REASONS {
            self.postponed
                .push(("the broker has not stored the message".into(), vec![job]));
        } else {
            self.postponed.push((Arc::clone(reason), vec![job]));
        }
    }

    /// Writes the batch's results to the store:
    ///
    /// - Messages that the broker confirmed are deleted.
    /// - Messages that the broker rejected become dead letters.
    /// - Postponed messages get a later due time.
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
        for (reason, jobs) in self.postponed {
            let (leases, delay) = (leases(&jobs), destinations.lock().delay(jobs.len(), Instant::now()));
            let postpone = || for_consumers::postpone(&shard.inbox, &leases, &reason, delay);
            shard.health.retry(postpone).await?;
            for lease in leases {
                shard.leases.forget(lease);
            }
            due_times.due.push(delay);
        }
        if !self.unsent.is_empty() {
            store::release(shard, leases(&self.unsent)).await?;
        }
        Ok(due_times)
    }
}

fn leases(jobs: &[Job]) -> Vec<Lease> {
    jobs.iter().map(|job| job.message().lease()).collect()
}
