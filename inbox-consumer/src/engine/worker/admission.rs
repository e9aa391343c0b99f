//! [`admit`]: removes the jobs from a batch that must wait for a rate limit, a concurrency limit or their ordering key.

use std::collections::HashSet;

use inbox_core::for_consumers::{self, queue::StartMark};
use inbox_core::{AfterUpdate, Result, Transactions, Update};
use tokio::time::Instant;

use super::duplicates;
use crate::engine::job::decision::{Decision, Requeue};
use crate::engine::job::{Job, Origin, Task};
use crate::engine::parts::Shard;
use crate::engine::parts::rate_limiter::RateLimiter;
use crate::engine::store::{AnyInbox, begin_own, is_out_of_space, with_store_timeout};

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
            (Task::JoinBacklog, _) => Some(Decision::Backlog),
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

/// Commits the start mark and the attempt of a job that needs one, so that both survive a crash. Call
/// this last before the job runs. Returns `false` if the lease is lost.
pub(super) async fn record_start(shard: &Shard, job: &mut Job) -> Result<bool> {
    let mark = job.start_mark.take();
    let is_held = shard.health.retry(|| write_mark(shard, job, mark)).await?;
    // A step's progress rewrites the notes, and must keep the mark.
    job.edit_notes(|notes| notes.mark = mark);
    // After an outage, the lease is still ours but looks expired. The step would not start, although it now counts.
    shard.health.retry(|| shard.leases.renew_if_expired()).await?;
    Ok(is_held)
}

/// Takes back a recorded `mark` that says that the job runs alone, until the job's next transaction. Call this if the job
/// will wait in memory, for example for disk space. Other jobs run meanwhile, and a crash may be their fault.
pub(super) async fn suspend_isolation(shard: &Shard, job: &mut Job, mark: StartMark) -> Result<()> {
    let previous = match mark {
        StartMark::Watched | StartMark::Started => return Ok(()),
        StartMark::Alone => StartMark::Started,
        StartMark::Final => StartMark::Alone,
    };
    // Waiting for space here would block all other jobs, including any that frees space.
    let write = || async {
        match write_mark(shard, job, Some(previous)).await {
            Err(error) if is_out_of_space(&shard.inbox, &error) => Ok(false),
            written => written,
        }
    };
    // If the write finds no lease, the next transaction finds out whether the job has committed after all.
    let is_written = shard.health.retry(write).await?;
    job.start_mark = is_written.then_some(mark);
    Ok(())
}

/// Returns `false` if the lease is lost.
async fn write_mark(shard: &Shard, job: &Job, mark: Option<StartMark>) -> Result<bool> {
    let mut notes = job.pending.read_notes();
    notes.mark = mark;
    let update = Update::new(job.message().lease(), AfterUpdate::KeepLease);
    let updates = [update.attempts(job.message().attempt).notes(notes.to_json())];
    Ok(for_consumers::update(&shard.inbox, &updates).await? == 1)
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
