//! [`admit`]: takes the jobs out of a batch that have to wait for their route, or for their key.

use std::collections::HashSet;
use std::time::Duration;

use inbox_core::for_consumers::{self};
use inbox_core::{InboxStore, Result, Transactions};
use tokio::time::Instant;

use super::copies;
use crate::engine::job::decision::{Again, Decision};
use crate::engine::job::{Job, Origin, Task};
use crate::engine::parts::Shard;
use crate::engine::parts::limiter::Limiter;
use crate::engine::store::{AnyInbox, begin_own, with_store_timeout};

/// A message in the backlog of a cap is due after this time if no refill finds it, as after a deployment has removed the cap.
const FALLBACK_DELAY: Duration = Duration::from_secs(10 * 60);

/// The same for what the default of `Pending::bring_forward` does not find: a retry, and any message without checkpoints.
const FALLBACK_OF_A_RETRY: Duration = Duration::from_secs(60);
const FALLBACK_WITHOUT_CHECKPOINTS: Duration = Duration::from_secs(5);

/// Removes the jobs of a shard's batch that have to wait, and returns what happens to them.
pub(super) async fn admit(limits: Option<&dyn Limiter>, shard: &Shard, jobs: &mut Vec<Job>) -> Vec<(Job, Decision)> {
    let keys = keys_to_check(jobs);
    let blocked = blocked_keys(&shard.inbox, &keys).await.unwrap_or(keys);
    let (mut waiting, mut waiting_keys) = (Vec::new(), HashSet::new());
    for job in std::mem::take(jobs) {
        let decision = match (&job.task, limits) {
            _ if job.key().is_some_and(|key| waiting_keys.contains(key)) => Some(Decision::Again(Again::Unchanged)),
            (Task::JoinBacklog(reason), _) => Some(Decision::Defer(reason.clone(), fallback_delay(&shard.inbox, &job))),
            (Task::Handle, _) if blocked.iter().any(|key| job.key() == Some(key)) => Some(Decision::Queue),
            (Task::Handle, Some(_)) if cannot_begin_its_step(shard, &job) => Some(Decision::Abandon),
            (Task::Handle, Some(limits)) => limits.decide(&job).await,
            _ => None,
        };
        if let Some(decision) = decision {
            let decision = copies::fail_before_waiting(shard, &job, decision).await;
            waiting_keys.extend(job.key().map(str::to_owned));
            waiting.push((job, decision));
        } else {
            jobs.push(job);
        }
    }
    waiting
}

/// A message can lose its lease while it waits for its turn. It must not use up a run, because none of a step is given back.
fn cannot_begin_its_step(shard: &Shard, job: &Job) -> bool {
    let needs_step = job.prepared.is_none() && job.policy.as_ref().is_some_and(|policy| policy.has_step);
    needs_step && job.origin == Origin::Store && shard.leases.ends(job.message().lease(), Instant::now()).is_none()
}

fn fallback_delay(shard: &AnyInbox, job: &Job) -> Duration {
    if shard.store().checkpoints().is_none() {
        FALLBACK_WITHOUT_CHECKPOINTS
    } else if job.message().attempt > 1 {
        FALLBACK_OF_A_RETRY
    } else {
        FALLBACK_DELAY
    }
}

/// Returns the keys of deliveries whose route has a backlog. One that has to wait for its key must use no run, and no step.
fn keys_to_check(jobs: &[Job]) -> Vec<String> {
    let is_new = |job: &&Job| job.origin != Origin::Store && matches!(job.task, Task::Handle) && job.prepared.is_none();
    let has_backlog = |job: &&Job| {
        let policy = job.policy.as_ref();
        policy.is_some_and(|policy| policy.limit.is_some() || (policy.cap.is_some() && policy.has_step))
    };
    let keys = jobs
        .iter()
        .filter(is_new)
        .filter(has_backlog)
        .filter_map(|job| job.key());
    let mut keys: Vec<String> = keys.map(str::to_owned).collect();
    keys.sort_unstable();
    keys.dedup();
    keys
}

async fn blocked_keys(shard: &AnyInbox, keys: &[String]) -> Result<Vec<String>> {
    let Some(store) = shard.store().pending().filter(|_| !keys.is_empty()) else {
        return Ok(Vec::new());
    };
    let mut tx = begin_own(shard).await?;
    let blocked = with_store_timeout(shard, store.blocked_keys(&mut tx, shard.group(), keys)).await;
    let _ = for_consumers::roll_back(shard, tx).await;
    blocked
}
