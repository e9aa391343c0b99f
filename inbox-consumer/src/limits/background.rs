//! The work for rate limits that no message sets off: it follows their rows, and refills from their backlogs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::{join, join_all};
use inbox_core::Result;
use inbox_core::for_consumers::meter;
use inbox_core::for_consumers::state::{GroupState, LimitRow};
use tokio::time::sleep;

use super::Limits;
use super::limit::{Limit, PAUSE_AFTER_ERROR};
use super::row::SIGN_OF_LIFE;
use crate::engine::backlog::Backlog;
use crate::engine::extension::{Background, Extension};
use crate::engine::options::TimeSource;
use crate::engine::parts::{Parts, Shard};
use crate::group::home::Home;
use crate::stored_texts::{FORMER_REASON, limit_reason};

/// How soon a process notices that a hold has begun or ended elsewhere.
const LOOK_INTERVAL: Duration = Duration::from_secs(2);

/// A longer hold is probably a mistake, such as a time that was taken for a delay.
const LONG_HOLD: Duration = Duration::from_secs(10 * 60);

const SHORTEST_TICK: Duration = Duration::from_millis(10);

/// A limit is gone if its row has stayed the same for this long.
const SILENCE: Duration = SIGN_OF_LIFE.saturating_mul(3);

/// So many messages of a limit that is gone become due at a time.
const PAGE: u32 = 500;

/// Every consumer has these tasks, because it may have to clean up after a limit that a deployment has removed.
pub(crate) struct LimitTasks {
    pub(crate) home: Arc<Home>,
    pub(crate) limits: Option<Arc<Limits>>,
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

    async fn check_shard(&self, parts: &Parts, position: usize) -> Result<()> {
        match &self.limits {
            Some(limits) if position == 0 => parts.shards[0].health.retry(|| limits.check()).await,
            _ => Ok(()),
        }
    }
}

async fn run(parts: Arc<Parts>, home: Arc<Home>, limits: Option<Arc<Limits>>) {
    let is_available = |position: usize| parts.shards[position].health.is_available();
    let is_working = |position: usize| is_available(position) && !parts.shards[position].pause.is_on();
    let declared: Vec<&Limit> = limits.iter().flat_map(|limits| limits.all()).collect();
    let (home, is_working) = (&*home, &is_working);
    let refilling: Vec<_> = declared
        .iter()
        .map(|limit| keep_refilling(&parts.shards, limit, is_working))
        .collect();
    let sweeping: Vec<_> = (0..home.shards.len())
        .map(|shard| keep_sweeping(&parts.shards, shard, &declared, &is_available))
        .collect();
    join(
        keep_following(home, &declared, is_working),
        join(join_all(refilling), join_all(sweeping)),
    )
    .await;
}

/// Reads the rows of the limits that this consumer declares.
async fn keep_following(home: &Home, limits: &[&Limit], is_working: &(impl Fn(usize) -> bool + Sync)) {
    // The end of the last long hold of each limit.
    let mut reported = vec![None; limits.len()];
    while !limits.is_empty() {
        // Unlike a schedule, a limit goes on while another shard is down. The draws report errors.
        let _ = home.find(is_working).await;
        let Some(position) = home.known() else {
            sleep(PAUSE_AFTER_ERROR / 4).await;
            continue;
        };
        let inbox = &home.shards[position];
        if let Ok(read) = GroupState::of(inbox).limits().await {
            let mut longest = Duration::ZERO;
            for (limit, reported) in limits.iter().zip(&mut reported) {
                limit.follow(limit.row.pause(&read)).await;
                let _ = limit.row.declare(inbox, &read).await;
                let state = limit.row.state(&read);
                let until = state.hold(read.now()).unwrap_or(read.now());
                let left = until.duration_since(read.now()).unwrap_or_default();
                longest = longest.max(left);
                if left > LONG_HOLD && reported.replace(until) != Some(until) {
                    tracing::warn!(
                        group = %inbox.group(),
                        scope = limit.row.scope,
                        until = %humantime::format_rfc3339_seconds(until),
                        reason = state.held_for,
                        "a handler holds a rate limit back for a long time; `inbox holds` says how to end that"
                    );
                }
            }
            meter::hold(inbox.group(), longest);
        }
        sleep(LOOK_INTERVAL).await;
    }
}

/// Makes a page of messages due whenever the limit has room for them.
async fn keep_refilling(shards: &[Shard], limit: &Limit, is_working: &(impl Fn(usize) -> bool + Sync)) {
    let mut backlogs = Vec::new();
    for (position, shard) in shards.iter().enumerate() {
        backlogs.extend([&limit.reason, FORMER_REASON].map(|reason| (position, Backlog::new(shard, reason))));
        backlogs.extend(Backlog::marked(shard, &limit.reason).map(|backlog| (position, backlog)));
    }
    loop {
        sleep(SHORTEST_TICK.max(limit.supply() / 2)).await;
        let Some(room) = limit.room().await else { continue };
        let mut left = room.messages;
        for (position, backlog) in &mut backlogs {
            backlog.update_backoff(room.has_seen_backlog);
            if left > 0 && is_working(*position) {
                left -= backlog.make_due(left).await;
            }
        }
        limit.found_backlog(left == 0).await;
        // No shard has to wait until another is empty.
        backlogs.rotate_left(1);
    }
}

/// Frees the messages of limits that a deployment has removed. Every consumer does this, because none may have a limit anymore.
/// It goes on in a pause, as do the signs of life of the limits that remain.
async fn keep_sweeping(
    shards: &[Shard],
    position: usize,
    declared: &[&Limit],
    is_available: &(impl Fn(usize) -> bool + Sync),
) {
    let inbox = &shards[position].inbox;
    let mut before = BTreeMap::new();
    loop {
        sleep(SILENCE).await;
        let earlier = std::mem::take(&mut before);
        if !is_available(position) {
            continue;
        }
        let read = match GroupState::of(inbox).limits().await {
            Ok(read) => read,
            Err(error) if error.is_retryable() => continue,
            // Without the table or the privilege, each look leaves an error in the server's log.
            Err(_) => {
                sleep(20 * SILENCE).await;
                continue;
            }
        };
        before = read.all();
        for (id, state) in &before {
            let is_gone = earlier.get(id) == Some(state) && declared.iter().all(|limit| limit.row.id != *id);
            // A hold stays, in case the limit comes back.
            if is_gone && free(shards, state).await.is_ok() && state.hold(read.now()).is_none() {
                let _ = GroupState::of(inbox).set_limit(&read, id, None).await;
            }
        }
    }
}

async fn free(shards: &[Shard], row: &LimitRow) -> Result<()> {
    let reason = if row.scope.is_empty() {
        FORMER_REASON.into()
    } else {
        limit_reason(&row.scope)
    };
    for shard in shards {
        for mut backlog in [Backlog::new(shard, &reason)]
            .into_iter()
            .chain(Backlog::marked(shard, &reason))
        {
            while backlog.search(PAGE).await? == PAGE {
                sleep(SHORTEST_TICK).await;
            }
        }
    }
    Ok(())
}
