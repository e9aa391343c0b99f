//! The background tasks for rate limits:
//!
//! - `sync_loop` rereads the state that all processes share.
//! - `sweep_loop` cleans up after limits that the application no longer configures.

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
use crate::engine::extension::{Background, Extension};
use crate::engine::options::TimeSource;
use crate::engine::parts::{Parts, Shard};
use crate::group::home::Home;

/// How often to reread the rate limits' rows in the store. This determines how soon we notice that a pause from
/// `Error::hold_back` was started or ended elsewhere.
const SYNC_INTERVAL: Duration = Duration::from_secs(2);

/// We warn if a handler pauses a rate limit with `Error::hold_back` for longer than this. Such a pause is probably a
/// bug, such as a timestamp passed where a delay was expected.
const LONG_HOLD_THRESHOLD: Duration = Duration::from_secs(10 * 60);

/// Processes that use a rate limit rewrite its row regularly. If the row has not changed for this long, we conclude
/// that no process has the limit configured any more.
const HEARTBEAT_TIMEOUT: Duration = HEARTBEAT_INTERVAL.saturating_mul(3);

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
    let sweeping: Vec<_> = (0..home.shards.len())
        .map(|shard| sweep_loop(&parts.shards, shard, &declared, &is_available))
        .collect();
    join(sync_loop(home, &declared, is_working), join_all(sweeping)).await;
}

/// Periodically rereads each rate limit's row in the store, in order to:
///
/// - learn when the limit next allows a run
/// - refresh the row's timestamp, which shows other processes that the limit is still in use
/// - report pauses from `Error::hold_back` in a metric, and warn about long ones
async fn sync_loop(home: &Home, limits: &[&RateLimit], is_working: &(impl Fn(usize) -> bool + Sync)) {
    // For each limit, the end time of the last long `Error::hold_back` pause that we logged, so that we warn only once
    // per pause.
    let mut reported = vec![None; limits.len()];
    while !limits.is_empty() {
        // Look up which shard stores the rate limits. If the lookup fails, use the last known shard, so that rate
        // limits keep working while another shard is down. We need not log the error: store errors are logged when a
        // message is checked against its limit.
        let _ = home.find(is_working).await;
        let Some(shard_index) = home.known() else {
            sleep(ERROR_RETRY_DELAY / 4).await;
            continue;
        };
        let inbox = &home.shards[shard_index];
        if let Ok(read) = GroupState::of(inbox).read::<LimitRow>().await {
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
                        code = "long_hold",
                        group = %inbox.group(), scope = limit.bucket.scope,
                        until = %humantime::format_rfc3339_seconds(until), reason = state.held_for,
                        help = "The pause ends at `until`. `scope` names the rate limit, and `reason` is the handler's \
                                explanation, usually throttling by another service. If the pause is a mistake, find \
                                its id with `inbox holds`, and run `inbox holds end ID`.",
                        "a handler paused all messages under a rate limit for a long time; they are delayed but not \
                         lost"
                    );
                }
            }
            meter::hold(inbox.group(), max_hold);
        }
        sleep(SYNC_INTERVAL).await;
    }
}

/// Deletes the rows of rate limits that a deployment has removed.
/// A limit counts as removed once no process refreshes its row any more.
///
/// Every consumer runs this loop, because there may be no consumer with a limit left. The loop also runs while the
/// group is paused. Paused consumers keep refreshing their rows, so their limits do not look removed.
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
        let read = match GroupState::of(inbox).read::<LimitRow>().await {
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
            // If the row records a pause from `Error::hold_back` that has not ended, keep the row. The pause then still
            // applies if a later deployment restores the limit.
            if is_removed && state.hold(read.now()).is_none() {
                let _ = GroupState::of(inbox).write(&read.with_key(id), None).await;
            }
        }
    }
}
