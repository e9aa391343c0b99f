//! [`KeyQueue`]: the jobs of one ordering key.

use std::collections::VecDeque;

use super::load::{BySource, Load, Source};
use crate::engine::job::Job;

/// How many consecutive batches of a key's pending messages run before its new broker deliveries get a batch, which
/// parks them behind the pending ones. This lets the key's queue in the store shrink, without new deliveries filling
/// the prefetch buffer for long.
const MAX_STORE_STREAK: u32 = 4;

#[derive(Default)]
pub(super) struct KeyQueue {
    jobs: BySource<VecDeque<Job>>,
    load: BySource<Load>,
    /// The number of batches from the store since the last one from the broker.
    store_streak: u32,
    /// The scheduler's arrival counter at the time the key was requeued after its last batch.
    pub(super) requeued_at: u64,
}

impl KeyQueue {
    /// Adds a job in the order of arrival.
    pub(super) fn insert(&mut self, job: Job) {
        self.load[Source::of(&job)] += Load::of(&job);
        let jobs = &mut self.jobs[Source::of(&job)];
        jobs.insert(jobs.partition_point(|other| other.arrival < job.arrival), job);
    }

    /// Returns the job that runs next. Jobs from the store are older than those from the broker.
    pub(super) fn next(&self) -> Option<&Job> {
        self.first(Source::Store).or_else(|| self.first(Source::Broker))
    }

    pub(super) fn next_mut(&mut self) -> Option<&mut Job> {
        let source = Source::of(self.next()?);
        self.first_mut(source)
    }

    pub(super) fn first(&self, source: Source) -> Option<&Job> {
        self.jobs[source].front()
    }

    pub(super) fn first_mut(&mut self, source: Source) -> Option<&mut Job> {
        self.jobs[source].front_mut()
    }

    pub(super) fn pop(&mut self, source: Source) -> Option<Job> {
        let job = self.jobs[source].pop_front()?;
        self.load[source] -= Load::of(&job);
        Some(job)
    }

    /// Removes the jobs from the store that arrived after `arrival`.
    pub(super) fn remove_after(&mut self, arrival: u64) -> VecDeque<Job> {
        let jobs = &mut self.jobs[Source::Store];
        let later = jobs.split_off(jobs.partition_point(|job| job.arrival <= arrival));
        self.load[Source::Store] -= later.iter().map(Load::of).sum();
        later
    }

    /// Records a finished batch. Returns whether the key should wait for the next dequeue, which may return more of its
    /// pending messages.
    pub(super) fn finish_batch(&mut self, source: Source) -> bool {
        self.store_streak = match source {
            Source::Store if self.first(Source::Broker).is_some() => self.store_streak.saturating_add(1),
            _ => 0,
        };
        source == Source::Store && self.first(Source::Store).is_none() && self.store_streak < MAX_STORE_STREAK
    }

    pub(super) fn load(&self, source: Source) -> Load {
        self.load[source]
    }
}
