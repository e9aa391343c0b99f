//! [`KeyQueue`]: the jobs of one ordering key.

use std::collections::VecDeque;

use super::load::{BySource, Load, Source};
use super::ready::insert_by_arrival;
use crate::engine::job::Job;

/// While an ordering key has older messages in the store, its new broker deliveries cannot run. They can only be
/// appended to the store. We run up to this many batches of the older messages before we append the new deliveries.
///
/// Favoring the older messages lets the key's queue in the store shrink. The cap keeps the new deliveries from filling
/// the prefetch buffer for long.
const MAX_STORE_STREAK: u32 = 4;

#[derive(Default)]
pub(super) struct KeyQueue {
    jobs: BySource<VecDeque<Job>>,
    load: BySource<Load>,
    /// How many batches from the store this key has run in a row while a job from the broker was waiting.
    store_streak: u32,
    /// The source of the key's running batch.
    running: Option<Source>,
    /// The sequence number that this key got when it went to the back of the scheduler's queue after its last batch.
    /// Jobs and keys with lower numbers run first.
    pub(super) requeued_at: u64,
}

impl KeyQueue {
    /// Adds a job in the order of arrival.
    pub(super) fn insert(&mut self, job: Job) {
        self.load[Source::of(&job)] += Load::of(&job);
        insert_by_arrival(&mut self.jobs[Source::of(&job)], job);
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
        self.running = Some(source);
        Some(job)
    }

    /// Returns whether a job from the broker waits or runs.
    pub(super) fn has_deliveries(&self) -> bool {
        self.running == Some(Source::Broker) || self.first(Source::Broker).is_some()
    }

    /// Removes the jobs from the store that arrived after `arrival`.
    pub(super) fn remove_after(&mut self, arrival: u64) -> VecDeque<Job> {
        let jobs = &mut self.jobs[Source::Store];
        let later = jobs.split_off(jobs.partition_point(|job| job.arrival <= arrival));
        self.load[Source::Store] -= later.iter().map(Load::of).sum();
        later
    }

    /// Records that this key has finished a batch. Returns `true` if the store may have more messages for the key, and
    /// the key should wait for the next dequeue before it runs newer jobs from the broker.
    pub(super) fn finish_batch(&mut self, source: Source) -> bool {
        self.running = None;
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
