//! [`ReadAhead`]: enlarges dequeues to get past a flood of messages for a limited route. It does no I/O and reads no
//! clock.
//!
//! A dequeue cannot filter by route, and normally asks for about one message per idle worker. A limited route can run
//! its messages almost as fast as such small dequeues return them. The workers that the limit reserves for other routes
//! would then stay idle until the whole flood has run.
//!
//! The [`PostponeBatcher`](super::postpone_batcher) also enlarges dequeues, but only once most messages are being
//! postponed, which need never happen.

use std::collections::BTreeSet;

use inbox_core::InboxStore;
use tokio::time::Instant;

use super::postpone_batcher::MAX_TAKE_SIZE;
use crate::engine::job::{Job, WaitingFor};
use crate::engine::options::Options;
use crate::engine::options::policy::Policy;
use crate::engine::parts::{Parts, Shard};
use crate::engine::scheduler::Scheduler;

/// Fewer limited messages in a row than this are ordinary mixed traffic. Reading ahead there would lease other routes'
/// messages that no worker is free to run.
const MIN_FLOOD: usize = 16;

pub(super) struct ReadAhead<'p> {
    options: &'p Options,
    is_enabled: bool,
    /// How many limited messages the latest dequeues have returned, without finding enough work for the idle workers.
    streak: usize,
    /// For each route rate limit, the latest start time that the limit has assigned to a waiting job.
    throttled_until: Vec<Option<Instant>>,
}

impl<'p> ReadAhead<'p> {
    pub(super) fn new(Parts { options, shards, .. }: &'p Parts) -> Self {
        // With leased steps, a crash dead-letters every dequeued job that is on its last attempt, even if the job has
        // not started. We cannot know before a dequeue whether it will return such jobs.
        let is_crash_safe = !options.is_leased();
        // Reading ahead moves the flood to the route's backlog. A store without checkpoints cannot bring those messages
        // forward, so the route would be idle for most of the time.
        let can_refill = |shard: &Shard| shard.inbox.store().checkpoints().is_some();
        Self {
            options,
            is_enabled: is_crash_safe && shards.iter().all(can_refill),
            streak: 0,
            throttled_until: vec![None; options.policies.rate_limits.len()],
        }
    }

    /// Returns how many messages to dequeue in order to get past a flood, or zero if there is no flood. The size
    /// doubles with each dequeue, so the cost of reading too far is proportional to the flood.
    pub(super) const fn take_size(&self) -> usize {
        if self.streak < MIN_FLOOD { 0 } else { self.streak }
    }

    /// Records a dequeue's jobs, before the scheduler gets them. `is_full` is whether the dequeue returned as many
    /// messages as requested. If not, there is nothing further to read.
    pub(super) fn record_take(&mut self, jobs: &[Job], is_full: bool, scheduler: &Scheduler, now: Instant) {
        let flood = (self.is_enabled && is_full).then(|| self.flood_size(jobs, scheduler, now));
        self.streak = flood
            .flatten()
            .map_or(0, |limited| MAX_TAKE_SIZE.min(self.streak + limited));
    }

    /// Learns from the jobs that a worker has handed back which rate limits are currently throttling.
    pub(super) fn record_requeued(&mut self, jobs: &[Job]) {
        for job in jobs {
            match (
                job.waiting_for,
                job.policy.as_ref().and_then(|policy| policy.rate_limit),
            ) {
                (Some(WaitingFor::RateLimit), Some(index)) => {
                    self.throttled_until[index] = self.throttled_until[index].max(job.not_before);
                }
                // The job probably waits for the consumer-wide rate limit, which stops the other routes too.
                _ if self.options.rate.is_some() && job.not_before.is_some() => self.streak = 0,
                _ => {}
            }
        }
    }

    /// Returns how many of `jobs` are limited, or `None` if we should not read ahead. We should if a worker stays idle
    /// after all that can start of `jobs` has started, and another route could use that worker.
    fn flood_size(&self, jobs: &[Job], scheduler: &Scheduler, now: Instant) -> Option<usize> {
        let is_throttled = |policy: &Policy| {
            let until = policy.rate_limit.and_then(|index| self.throttled_until[index]);
            until.is_some_and(|until| now < until)
        };
        let (mut concurrency_limits, mut unlimited) = (BTreeSet::new(), 0);
        for job in jobs {
            match job.concurrency_limit() {
                _ if job.policy.as_deref().is_some_and(is_throttled) => {}
                Some(index) => drop(concurrency_limits.insert(index)),
                None => unlimited += 1,
            }
        }
        let free_permits = |index: &usize| scheduler.limiter.free_permits(*index);
        let permits = concurrency_limits.iter().map(free_permits);
        let leaves_worker_idle = permits.fold(unlimited, usize::saturating_add) < scheduler.idle_workers();

        let has_room = |index| !concurrency_limits.contains(&index) && free_permits(&index) > 0;
        let could_run = |policy: &Policy| !is_throttled(policy) && policy.concurrency_limit.is_none_or(has_room);
        let mut routes = self.options.policies.routes.iter();
        (leaves_worker_idle && routes.any(|policy| policy.as_deref().is_none_or(could_run)))
            .then_some(jobs.len() - unlimited)
    }
}
