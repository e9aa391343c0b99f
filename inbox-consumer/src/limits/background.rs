//! Background tasks for rate limits: syncing their shared state, making throttled messages due again, and cleaning up
//! removed limits.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::{join, join_all};
use inbox_core::Result;
use inbox_core::for_consumers::meter;
use inbox_core::for_consumers::state::{GroupState, LimitRow};
use tokio::time::sleep;

use super::RateLimits;
use super::bucket::HEARTBEAT_INTERVAL;
use super::limit::{ERROR_RETRY_DELAY, RateLimit};
use crate::engine::backlog::Backlog;
use crate::engine::extension::{Background, Extension};
use crate::engine::options::TimeSource;
use crate::engine::parts::{Parts, Shard};
use crate::group::home::Home;
use crate::stored_texts::{LEGACY_WAIT_REASON, limit_reason};

/// How often to reread the limits' shared state, and so how soon we notice that another process has started or ended a
/// hold (a suspension by `Error::hold_back`).
const SYNC_INTERVAL: Duration = Duration::from_secs(2);

/// We warn about holds longer than this. They are probably a bug, such as a timestamp passed where a delay was
/// expected.
const LONG_HOLD_THRESHOLD: Duration = Duration::from_secs(10 * 60);

const MIN_TICK: Duration = Duration::from_millis(10);

/// A rate limit counts as removed from all processes if its row has not changed for this long.
const HEARTBEAT_TIMEOUT: Duration = HEARTBEAT_INTERVAL.saturating_mul(3);

/// How many of a removed limit's waiting messages to make due per request.
const PAGE_SIZE: u32 = 500;

/// The background tasks for rate limits. They run even in a consumer without limits, which may have to clean up after a
/// limit that a deployment removed.
pub(crate) struct LimitTasks {
    pub(crate) home: Arc<Home>,
    pub(crate) limits: Option<Arc<RateLimits>>,
}

#[async_trait]
impl Extension for LimitTasks {
    fn start(&self, parts: &Arc<Parts>, background: &mut Background) -> Result<()> {
        if parts.options.time == TimeSource::Store {
            let running = run(Arc::clone(parts), Arc::clone(&self.home), self.limits.clone());
            background.spawn_until_shutdown(Box::pin(running));
        }
        Ok(())
    }

    async fn check_shard(&self, parts: &Parts, shard_index: usize) -> Result<()> {
        match &self.limits {
            Some(limits) if shard_index == 0 => parts.shards[0].health.retry(|| limits.check()).await,
            _ => Ok(()),
        }
    }
}

async fn run(parts: Arc<Parts>, home: Arc<Home>, limits: Option<Arc<RateLimits>>) {
    let is_available = |shard_index: usize| parts.shards[shard_index].health.is_available();
    let is_working = |shard_index: usize| is_available(shard_index) && !parts.shards[shard_index].pause.is_on();
    let declared: Vec<&RateLimit> = limits.iter().flat_map(|limits| limits.all()).collect();
    let (home, is_working) = (&*home, &is_working);
    let refilling: Vec<_> = declared
        .iter()
        .map(|limit| refill_loop(&parts.shards, limit, is_working))
        .collect();
    let sweeping: Vec<_> = (0..home.shards.len())
        .map(|shard| sweep_loop(&parts.shards, shard, &declared, &is_available))
        .collect();
    join(
        sync_loop(home, &declared, is_working),
        join(join_all(refilling), join_all(sweeping)),
    )
    .await;
}

/// Periodically syncs this consumer's rate limits with their rows in the store, sends heartbeats, and reports holds.
async fn sync_loop(home: &Home, limits: &[&RateLimit], is_working: &(impl Fn(usize) -> bool + Sync)) {
    // For each limit, the end time of the last long hold that we warned about.
    let mut reported = vec![None; limits.len()];
    while !limits.is_empty() {
        // Ignore lookup failures and use the last known home shard: unlike schedules, rate limits keep working while
        // another shard is down. Store errors are logged when a message tries to acquire permits.
        let _ = home.find(is_working).await;
        let Some(shard_index) = home.known() else {
            sleep(ERROR_RETRY_DELAY / 4).await;
            continue;
        };
        let inbox = &home.shards[shard_index];
        if let Ok(read) = GroupState::of(inbox).limits().await {
            let mut max_hold = Duration::ZERO;
            for (limit, reported) in limits.iter().zip(&mut reported) {
                limit.sync_next_acquire(limit.bucket.time_until_available(&read)).await;
                let _ = limit.bucket.heartbeat(inbox, &read).await;
                let state = limit.bucket.state(&read);
                let until = state.hold(read.now()).unwrap_or(read.now());
                let remaining = until.duration_since(read.now()).unwrap_or_default();
                max_hold = max_hold.max(remaining);
                if remaining > LONG_HOLD_THRESHOLD && reported.replace(until) != Some(until) {
                    tracing::warn!(
                        group = %inbox.group(),
                        scope = limit.bucket.scope,
                        until = %humantime::format_rfc3339_seconds(until),
                        reason = state.held_for,
                        "a handler holds a rate limit back for a long time; `inbox holds` says how to end that"
                    );
                }
            }
            meter::hold(inbox.group(), max_hold);
        }
        sleep(SYNC_INTERVAL).await;
    }
}

/// Whenever the rate limit has spare capacity, makes the next page of its throttled messages in the store due.
async fn refill_loop(shards: &[Shard], limit: &RateLimit, is_working: &(impl Fn(usize) -> bool + Sync)) {
    let mut backlogs = Vec::new();
    for (shard_index, shard) in shards.iter().enumerate() {
        backlogs.extend([&limit.reason, LEGACY_WAIT_REASON].map(|reason| (shard_index, Backlog::new(shard, reason))));
        backlogs.extend(Backlog::marked(shard, &limit.reason).map(|backlog| (shard_index, backlog)));
    }
    loop {
        sleep(MIN_TICK.max(limit.refill_window() / 2)).await;
        let Some(capacity) = limit.spare_capacity().await else {
            continue;
        };
        let mut remaining = capacity.messages;
        for (shard_index, backlog) in &mut backlogs {
            backlog.update_backoff(capacity.has_seen_backlog);
            if remaining > 0 && is_working(*shard_index) {
                remaining -= backlog.promote(remaining).await;
            }
        }
        limit.set_has_backlog(remaining == 0).await;
        // Rotate, so that one shard's backlog cannot starve the others.
        backlogs.rotate_left(1);
    }
}

/// Releases messages that wait for a rate limit that a deployment has removed, and deletes the limit's row.
///
/// Every consumer runs this loop, because there may be no consumer with a limit left. It continues while the group is
/// paused, which is safe because heartbeats continue too.
async fn sweep_loop(
    shards: &[Shard],
    shard_index: usize,
    declared: &[&RateLimit],
    is_available: &(impl Fn(usize) -> bool + Sync),
) {
    let inbox = &shards[shard_index].inbox;
    let mut before = BTreeMap::new();
    loop {
        sleep(HEARTBEAT_TIMEOUT).await;
        let earlier = std::mem::take(&mut before);
        if !is_available(shard_index) {
            continue;
        }
        let read = match GroupState::of(inbox).limits().await {
            Ok(read) => read,
            Err(error) if error.is_retryable() => continue,
            // The table or privilege is missing. Poll rarely, because each failed query adds an error to the database
            // server's log.
            Err(_) => {
                sleep(20 * HEARTBEAT_TIMEOUT).await;
                continue;
            }
        };
        before = read.all();
        for (id, state) in &before {
            let is_removed = earlier.get(id) == Some(state) && declared.iter().all(|limit| limit.bucket.id != *id);
            // Keep the row while it has an active hold, in case a later deployment restores the limit.
            if is_removed && release_backlog(shards, state).await.is_ok() && state.hold(read.now()).is_none() {
                let _ = GroupState::of(inbox).set_limit(&read, id, None).await;
            }
        }
    }
}

async fn release_backlog(shards: &[Shard], row: &LimitRow) -> Result<()> {
    let reason = if row.scope.is_empty() {
        LEGACY_WAIT_REASON.into()
    } else {
        limit_reason(&row.scope)
    };
    for shard in shards {
        for mut backlog in [Backlog::new(shard, &reason)]
            .into_iter()
            .chain(Backlog::marked(shard, &reason))
        {
            while backlog.search(PAGE_SIZE).await? == PAGE_SIZE {
                sleep(MIN_TICK).await;
            }
        }
    }
    Ok(())
}
