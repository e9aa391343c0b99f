//! [`Ready`]: the jobs and ordering keys that wait only for a worker.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use crate::engine::job::Job;

pub(super) type Key = Arc<str>;

/// A job without an ordering key, or an ordering key whose jobs wait in its own queue.
pub(super) enum Entry<J, K = Key> {
    Job(J),
    Key(K),
}

/// A queue ordered by *rank*. An entry's rank is its next job's arrival number or, for a key, the number at which the
/// key was last requeued if that is higher.
#[derive(Default)]
pub(super) struct Ready {
    /// Jobs without a key. New jobs go at the back and requeued jobs near the front, both of which are cheap in a
    /// deque.
    jobs: VecDeque<Job>,
    /// Keys by rank. This is a map because a key can be inserted at any position.
    keys: BTreeMap<u64, Key>,
}

impl Ready {
    pub(super) fn len(&self) -> usize {
        self.jobs.len() + self.keys.len()
    }

    pub(super) fn insert(&mut self, rank: u64, entry: Entry<Job>) {
        match entry {
            Entry::Job(job) if self.jobs.back().is_none_or(|last| last.arrival < rank) => self.jobs.push_back(job),
            Entry::Job(job) => self
                .jobs
                .insert(self.jobs.partition_point(|other| other.arrival < rank), job),
            Entry::Key(key) => drop(self.keys.insert(rank, key)),
        }
    }

    /// Returns the first entry, and its rank.
    pub(super) fn first(&self) -> Option<(u64, Entry<&Job, &Key>)> {
        let job = self.jobs.front().map(|job| (job.arrival, Entry::Job(job)));
        let key = self.keys.first_key_value().map(|(rank, key)| (*rank, Entry::Key(key)));
        job.into_iter().chain(key).min_by_key(|(rank, _)| *rank)
    }

    pub(super) fn first_mut(&mut self) -> Option<Entry<&mut Job, &Key>> {
        match self.first()?.1 {
            Entry::Job(_) => self.jobs.front_mut().map(Entry::Job),
            Entry::Key(_) => self.keys.values().next().map(Entry::Key),
        }
    }

    /// Removes the first entry.
    pub(super) fn pop(&mut self) -> Option<Entry<Job>> {
        match self.first()?.1 {
            Entry::Job(_) => self.jobs.pop_front().map(Entry::Job),
            Entry::Key(_) => self.keys.pop_first().map(|(_, key)| Entry::Key(key)),
        }
    }
}
