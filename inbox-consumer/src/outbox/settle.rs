//! [`Outcomes`]: what the broker has said about the messages of a batch, and what follows from that in the store.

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

/// A relay that has published nothing leaves postponed messages to the others for this long, which is enough for one of
/// their polls. They may be able to reach the broker.
const QUIET_PERIOD: Duration = Duration::from_millis(750);

/// Each reason for postponing costs a request to the store. Further messages get a general one.
const MAX_REASONS: usize = 4;

#[derive(Default)]
pub(super) struct Outcomes {
    pub(super) confirmed: Vec<Job>,
    pub(super) rejected: Vec<(Job, Error)>,
    /// These were not published, because an earlier message was not, or because the relay stops.
    pub(super) unsent: Vec<Job>,
    /// These have no confirmation, or their destination is failing.
    postponed: Vec<(Arc<str>, Vec<Job>)>,
    /// The last reason for a missing confirmation.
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

    /// Deletes what the broker has confirmed, makes dead letters of what it has rejected, and returns the rest to the store.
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
