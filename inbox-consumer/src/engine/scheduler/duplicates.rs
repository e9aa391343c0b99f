//! [`DuplicateGuard`]: keeps a second copy of a message out of other batches while the first one runs.
//!
//! Its claim would wait for the first one's commit, and so would its whole batch. With a few copies in each batch, the
//! workers would run one after another.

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

    /// Returns the job, unless it has to wait.
    pub(super) fn admit(&mut self, job: Job) -> Option<Job> {
        if self.running.contains(&job.message().id) {
            self.waiting.push(job);
            return None;
        }
        Some(job)
    }

    /// Returns the ids for [`finish`](Self::finish). The store has no copies, and those with a key wait for that.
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

    /// Returns the jobs that have waited for these ids.
    pub(super) fn finish(&mut self, ids: &[MessageId]) -> Vec<Job> {
        for id in ids {
            self.running.remove(id);
        }
        let waiting = std::mem::take(&mut self.waiting).into_iter();
        waiting.filter_map(|job| self.admit(job)).collect()
    }
}
