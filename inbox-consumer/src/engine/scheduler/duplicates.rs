//! [`DuplicateGuard`]: keeps a duplicate out of other batches while the first delivery of the message is running.
//!
//! A transaction first inserts the ids of its messages. The duplicate's insert would block until the first delivery
//! commits, which stalls the duplicate's whole batch. With a few duplicates in each batch, the workers would
//! effectively run one at a time.

use foldhash::HashSet;
use inbox_core::MessageId;

use crate::engine::job::{Job, Origin};

pub(super) struct DuplicateGuard {
    is_enabled: bool,
    running: HashSet<MessageId>,
    waiting: Vec<Job>,
}

impl DuplicateGuard {
    pub(super) fn new(batch: usize, workers: usize) -> Self {
        Self {
            is_enabled: batch > 1 && workers > 1,
            running: HashSet::default(),
            waiting: Vec::new(),
        }
    }

    /// Returns the job, or holds it back if a running batch contains the same message id.
    pub(super) fn admit(&mut self, job: Job) -> Option<Job> {
        if self.running.contains(&job.message().id) {
            self.waiting.push(job);
            return None;
        }
        Some(job)
    }

    /// Marks the jobs' ids as running, and returns the ids to pass to [`finish`](Self::finish).
    ///
    /// Two kinds of job need no tracking:
    ///
    /// - Jobs from the store, because the store holds each id only once.
    /// - Jobs with an ordering key, because a key never runs in two batches at once.
    pub(super) fn start(&mut self, jobs: &[Job]) -> Vec<MessageId> {
        if !self.is_enabled {
            return Vec::new();
        }
        let unkeyed = jobs
            .iter()
            .filter(|job| job.origin != Origin::Store && job.key().is_none());
        let ids: Vec<MessageId> = unkeyed.map(|job| job.message().id).collect();
        self.running.extend(&ids);
        ids
    }

    /// Marks `ids` as no longer running, and returns the duplicates that were waiting for them.
    pub(super) fn finish(&mut self, ids: &[MessageId]) -> Vec<Job> {
        for id in ids {
            self.running.remove(id);
        }
        let waiting = std::mem::take(&mut self.waiting).into_iter();
        waiting.filter_map(|job| self.admit(job)).collect()
    }
}
