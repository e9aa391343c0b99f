//! [`admit`]: removes the jobs from a batch that must wait for a rate limit, a concurrency limit or their ordering key.

use std::collections::HashSet;
use std::time::Duration;

use inbox_core::for_consumers::{self};
use inbox_core::{InboxStore, Result, Transactions};
use tokio::time::Instant;

use super::duplicates;
use crate::engine::job::decision::{Decision, Requeue};
use crate::engine::job::{Job, Origin, Task};
use crate::engine::parts::Shard;
use crate::engine::parts::rate_limiter::RateLimiter;
use crate::engine::store::{AnyInbox, begin_own, with_store_timeout};

/// How long we postpone a message whose route is at its concurrency limit. Normally, a consumer makes the message due
/// much sooner, once the route has capacity. This delay matters only if no consumer does, for example because a
/// deployment removed the limit.
const FALLBACK_DELAY: Duration = Duration::from_secs(10 * 60);

/// Replaces [`FALLBACK_DELAY`] for a message that is past its first attempt. Some stores cannot make such a message due
/// early (the default `Pending::bring_forward` skips it), so it may have to wait out the whole delay.
const RETRY_FALLBACK_DELAY: Duration = Duration::from_secs(60);
/// Replaces [`FALLBACK_DELAY`] if the store does not implement `Checkpoints`. The default `Pending::bring_forward`
/// needs that trait to make a message due early, so every message may have to wait out the whole delay.
const NO_CHECKPOINTS_FALLBACK_DELAY: Duration = Duration::from_secs(5);

/// Removes the jobs that must wait from `jobs`, and returns each with the decision on how it waits.
pub(super) async fn admit(
    limiter: Option<&dyn RateLimiter>,
    shard: &Shard,
    jobs: &mut Vec<Job>,
) -> Vec<(Job, Decision)> {
    let keys = keys_to_check(jobs);
    let blocked = blocked_keys(&shard.inbox, &keys).await.unwrap_or(keys);
    let (mut waiting, mut waiting_keys) = (Vec::new(), HashSet::new());
    for job in std::mem::take(jobs) {
        let decision = match (&job.task, limiter) {
            _ if job.key().is_some_and(|key| waiting_keys.contains(key)) => Some(Decision::Requeue(Requeue::Unchanged)),
            (Task::JoinBacklog(reason), _) => {
                Some(Decision::Backlog(reason.clone(), fallback_delay(&shard.inbox, &job)))
            }
            (Task::Handle, _) if blocked.iter().any(|key| job.key() == Some(key)) => Some(Decision::QueueBehindKey),
            (Task::Handle, Some(_)) if lost_lease_before_step(shard, &job) => Some(Decision::Abandon),
            (Task::Handle, Some(limiter)) => limiter.decide(&job).await,
            _ => None,
        };
        if let Some(decision) = decision {
            let decision = duplicates::fail_before_waiting(shard, &job, decision).await;
            waiting_keys.extend(job.key().map(str::to_owned));
            waiting.push((job, decision));
        } else {
            jobs.push(job);
        }
    }
    waiting
}

/// Returns whether the job lost its lease before its step (the route's hook that runs before the transaction) started.
/// That can happen during a wait for a rate limit.
///
/// Such a job will not run, so it must not count against the rate limit. For a route with a step, we never give that
/// capacity back.
fn lost_lease_before_step(shard: &Shard, job: &Job) -> bool {
    let needs_step = job.prepared.is_none() && job.policy.as_ref().is_some_and(|policy| policy.has_step);
    needs_step
        && job.origin == Origin::Store
        && shard.leases.expires_at(job.message().lease(), Instant::now()).is_none()
}

fn fallback_delay(shard: &AnyInbox, job: &Job) -> Duration {
    if shard.store().checkpoints().is_none() {
        NO_CHECKPOINTS_FALLBACK_DELAY
    } else if job.message().attempt > 1 {
        RETRY_FALLBACK_DELAY
    } else {
        FALLBACK_DELAY
    }
}

/// Returns the ordering keys to look up in the store before the batch runs, to see whether an earlier message blocks
/// them.
///
/// The transaction makes the same check, but by then a blocked message would already have counted against its rate
/// limit. We check early only for new broker deliveries, and only if the route has a rate limit, which can leave
/// earlier messages waiting in the store.
fn keys_to_check(jobs: &[Job]) -> Vec<String> {
    let is_new = |job: &&Job| job.origin != Origin::Store && matches!(job.task, Task::Handle) && job.prepared.is_none();
    let has_backlog = |job: &&Job| job.policy.as_ref().is_some_and(|policy| policy.rate_limit.is_some());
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
