//! [`Ready`]: the jobs and ordering keys that wait only for a worker.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use crate::engine::job::Job;

pub(super) type Key = Arc<str>;

/// An item in the scheduler's queue. A job without an ordering key is queued directly. Jobs with a key wait in a
/// separate queue per key, and the key stands in for them here.
pub(super) enum Entry<J, K = Key> {
    Job(J),
    Key(K),
}

/// Adds `job` to a queue that is sorted by arrival. A new job goes at the back without a search.
pub(super) fn insert_by_arrival(jobs: &mut VecDeque<Job>, job: Job) {
    if jobs.back().is_none_or(|last| last.arrival < job.arrival) {
        jobs.push_back(job);
    } else {
        jobs.insert(jobs.partition_point(|other| other.arrival < job.arrival), job);
    }
}

/// A queue of jobs and ordering keys, sorted by a sequence number called the *rank*.
///
/// A job's rank is its arrival number. A key has the rank of its next job, but gets a new, higher rank after each
/// batch, which sends it to the back of the queue.
#[derive(Default)]
pub(super) struct Ready {
    /// Jobs without a key. New jobs go at the back and requeued jobs near the front, both of which are cheap in a
    /// deque.
    jobs: VecDeque<Job>,
    /// Ordering keys by their position in the queue. This is a map because a key can be inserted at any position.
    keys: BTreeMap<u64, Key>,
}

impl Ready {
    pub(super) fn insert(&mut self, rank: u64, entry: Entry<Job>) {
        match entry {
            Entry::Job(job) => insert_by_arrival(&mut self.jobs, job),
            Entry::Key(key) => drop(self.keys.insert(rank, key)),
        }
    }

    pub(super) fn first_rank(&self) -> Option<u64> {
        let job = self.jobs.front().map(|job| job.arrival);
        job.into_iter().chain(self.keys.keys().next().copied()).min()
    }

    fn starts_with_job(&self) -> bool {
        self.jobs
            .front()
            .is_some_and(|job| Some(job.arrival) == self.first_rank())
    }

    pub(super) fn first_mut(&mut self) -> Option<Entry<&mut Job, &Key>> {
        if self.starts_with_job() {
            self.jobs.front_mut().map(Entry::Job)
        } else {
            self.keys.values().next().map(Entry::Key)
        }
    }

    /// Removes the first entry.
    pub(super) fn pop(&mut self) -> Option<Entry<Job>> {
        if self.starts_with_job() {
            self.jobs.pop_front().map(Entry::Job)
        } else {
            self.keys.pop_first().map(|(_, key)| Entry::Key(key))
        }
    }
}
