//! Moves [suspects](crate::engine::job::Trust::Suspect) to the store without waiting for a worker.
//!
//! A shutdown or crash returns every unacked message to the broker, and a broker with a delivery limit deletes a
//! message that has returned too often. Suspects therefore bypass the ready queue. Each shard stores them in one
//! transaction at a time, which runs no application code.
//!
//! Two rules keep the order of a key:
//!
//! - A delivery waits here while an earlier one with its key does. Its own transaction then finds the key blocked.
//! - A suspect joins the ordinary queue if an earlier delivery with its key is there or running, because that delivery
//!   may still fail and must then be stored first.

use std::collections::{BTreeMap, HashSet};

use super::load::Source;
use super::ready::Key;
use crate::engine::job::{BatchLimit, Job, Task};

#[derive(Default)]
pub(super) struct Suspects {
    /// By shard index. Only shards with waiting or running suspects have an entry.
    shards: BTreeMap<usize, SuspectQueue>,
    /// The keys of the deliveries that the shutdown returns to the broker. A later suspect must not overtake those.
    dropped_keys: HashSet<Key>,
}

#[derive(Default)]
struct SuspectQueue {
    /// Suspects and the deliveries behind them, in arrival order.
    waiting: Vec<Job>,
    /// The keys of the waiting and running jobs.
    keys: HashSet<Key>,
    is_running: bool,
}

impl Suspects {
    pub(super) fn is_empty(&self) -> bool {
        self.shards.is_empty()
    }

    /// Returns whether `job` belongs here: it is a suspect, or a delivery that must stay behind one.
    pub(super) fn wants(&self, job: &Job) -> bool {
        let queue = self.shards.get(&job.shard).zip(job.key());
        let is_behind = queue.is_some_and(|(queue, key)| queue.keys.contains(key));
        Source::of(job) == Source::Broker && (job.is_suspect() || is_behind)
    }

    pub(super) fn push(&mut self, job: Job) {
        let queue = self.shards.entry(job.shard).or_default();
        queue.keys.extend(job.key().map(Key::from));
        queue.waiting.push(job);
    }

    /// Returns a shard that has jobs here, but no running batch.
    pub(super) fn idle_shard(&self) -> Option<usize> {
        let idle = self.shards.iter().find(|(_, queue)| !queue.is_running);
        idle.map(|(shard, _)| *shard)
    }

    /// Starts the next batch of an idle shard. Returns the jobs that must move to the ordinary queue, in order.
    ///
    /// - `has_deliveries` tells whether a delivery with a key is in the ordinary queue, or is running.
    /// - `add_to_batch` returns the job if the batch has no room for it. An empty batch must accept any job.
    pub(super) fn start(
        &mut self,
        shard: usize,
        has_deliveries: impl Fn(&str) -> bool,
        mut add_to_batch: impl FnMut(Job) -> Option<Job>,
    ) -> Vec<Job> {
        let waiting = self.shards.remove(&shard).unwrap_or_default().waiting;
        let (mut queue, mut released) = (SuspectQueue::default(), Vec::new());
        let (mut waiting_keys, mut released_keys) = (HashSet::new(), HashSet::new());
        for job in waiting {
            let key = job.key().map(Key::from);
            let is_in = |keys: &HashSet<Key>| key.as_ref().is_some_and(|key| keys.contains(key));
            let follows_delivery =
                is_in(&released_keys) || is_in(&self.dropped_keys) || job.key().is_some_and(&has_deliveries);
            let can_start = can_store(&job) && !follows_delivery;
            if !can_start && !is_in(&queue.keys) {
                released_keys.extend(key);
                released.push(job);
                continue;
            }
            let left = if can_start && !is_in(&waiting_keys) {
                add_to_batch(job)
            } else {
                Some(job)
            };
            match left {
                Some(job) => {
                    waiting_keys.extend(key.clone());
                    queue.waiting.push(job);
                }
                None => queue.is_running = true,
            }
            queue.keys.extend(key);
        }
        if queue.is_running {
            self.shards.insert(shard, queue);
        }
        released
    }

    /// Ends a shard's running batch. The jobs in `requeued` need another transaction.
    pub(super) fn finish(&mut self, shard: usize, requeued: Vec<Job>) {
        let queue = self.shards.entry(shard).or_default();
        queue.is_running = false;
        queue.waiting.extend(requeued);
        queue.waiting.sort_by_key(|job| job.arrival);
    }

    /// Notes the jobs that the shutdown drops.
    pub(super) fn record_dropped<'j>(&mut self, jobs: impl Iterator<Item = &'j Job>) {
        let deliveries = jobs.filter(|job| Source::of(job) == Source::Broker);
        self.dropped_keys
            .extend(deliveries.filter_map(|job| job.key().map(Key::from)));
    }
}

/// Returns whether `job` is a suspect that is ready to be stored. If its transaction failed, a suspect may have to back
/// off, run alone or run its handler after all. The ordinary queue takes care of those cases.
fn can_store(job: &Job) -> bool {
    job.is_suspect()
        && matches!(job.task, Task::Park(_) | Task::Fail(_))
        && job.not_before.is_none()
        && job.batch_limit != BatchLimit::Alone
}
