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
    /// Entries that go before all others, because their job must run alone. If other jobs started between two of them,
    /// every route would also have to wait for those jobs to finish.
    isolated: VecDeque<Entry<Job>>,
}

impl Ready {
    pub(super) fn len(&self) -> usize {
        self.jobs.len() + self.keys.len() + self.isolated.len()
    }

    pub(super) fn insert_isolated(&mut self, entry: Entry<Job>) {
        self.isolated.push_back(entry);
    }

    pub(super) fn insert(&mut self, rank: u64, entry: Entry<Job>) {
        match entry {
            Entry::Job(job) => insert_by_arrival(&mut self.jobs, job),
            Entry::Key(key) => drop(self.keys.insert(rank, key)),
        }
    }

    /// Returns the first entry, and its rank.
    pub(super) fn first(&self) -> Option<(u64, Entry<&Job, &Key>)> {
        match self.isolated.front() {
            Some(Entry::Job(job)) => return Some((0, Entry::Job(job))),
            Some(Entry::Key(key)) => return Some((0, Entry::Key(key))),
            None => {}
        }
        let job = self.jobs.front().map(|job| (job.arrival, Entry::Job(job)));
        let key = self.keys.first_key_value().map(|(rank, key)| (*rank, Entry::Key(key)));
        job.into_iter().chain(key).min_by_key(|(rank, _)| *rank)
    }

    pub(super) fn first_mut(&mut self) -> Option<Entry<&mut Job, &Key>> {
        if !self.isolated.is_empty() {
            return self.isolated.front_mut().map(|entry| match entry {
                Entry::Job(job) => Entry::Job(job),
                Entry::Key(key) => Entry::Key(&*key),
            });
        }
        match self.first()?.1 {
            Entry::Job(_) => self.jobs.front_mut().map(Entry::Job),
            Entry::Key(_) => self.keys.values().next().map(Entry::Key),
        }
    }

    /// Removes the first entry.
    pub(super) fn pop(&mut self) -> Option<Entry<Job>> {
        if let Some(entry) = self.isolated.pop_front() {
            return Some(entry);
        }
        match self.first()?.1 {
            Entry::Job(_) => self.jobs.pop_front().map(Entry::Job),
            Entry::Key(_) => self.keys.pop_first().map(|(_, key)| Entry::Key(key)),
        }
    }
}
