//! [`Backlog`]: messages that wait in the store until a rate limit or concurrency limit has capacity for them.
//!
//! They are ordinary pending messages whose error text names the limit (the *wait reason*). Normally a consumer [makes
//! them due](Backlog::promote) as capacity frees up. Their stored due time is only a fallback for when no consumer
//! does, such as after a rollback to version 0.1.4. No schedule therefore has to be undone when a rate changes, a hold
//! ends or a message leaves the backlog.

use std::time::{Duration, SystemTime};

use inbox_core::{Result, Transactions};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::engine::parts::Shard;
use crate::engine::store::{AnyInbox, with_store_timeout};
use crate::stored_texts::{IdMarker, StoredError};

/// Bounds of the backoff after a search that finds fewer messages than requested. Such a search is expensive, because
/// it scans every other message that is not due yet.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// After a search that comes up short, wait this multiple of the search's duration, up to [`MAX_BACKOFF`].
const SEARCH_COOLDOWN_FACTOR: u32 = 20;

/// The backoff of an empty backlog may grow to this multiple of a search's duration, even if that exceeds its [poll
/// interval](Backlog::with_poll_interval).
const IDLE_BACKOFF_FACTOR: u32 = 50;

/// The backoff of an empty [`Kind::Marked`] backlog grows to this multiple of a search's duration, even beyond
/// [`MAX_BACKOFF`].
const MARKED_BACKOFF_FACTOR: u32 = 200;

pub(crate) struct Backlog<'a> {
    shard: &'a AnyInbox,
    reason: String,
    kind: Kind,
    /// The due time at which the next search resumes, so that it does not rescan the same messages.
    cursor: Option<SystemTime>,
    /// Set if the last search found fewer messages than requested: when it ended, and the minimum delay before the
    /// next.
    exhausted: Option<(Instant, Duration)>,
    backoff: Duration,
    max_backoff: Duration,
}

enum Kind {
    Unmarked,
    /// Holds messages that arrived without an id, whose wait reason is prefixed with an [`IdMarker`]. Most applications
    /// never have any, and an empty search is expensive, so we search rarely unless [`Shard::marked_backlog_changed`]
    /// signals a new message.
    Marked(watch::Receiver<()>),
}

impl<'a> Backlog<'a> {
    /// Returns the backlog of the messages whose error is exactly `reason`.
    pub(crate) fn new(shard: &'a Shard, reason: &str) -> Self {
        Self {
            shard: &shard.inbox,
            reason: reason.into(),
            kind: Kind::Unmarked,
            cursor: None,
            exhausted: None,
            backoff: MIN_BACKOFF,
            max_backoff: MAX_BACKOFF,
        }
    }

    /// Returns one backlog per [`IdMarker`], for messages whose `reason` is prefixed with that marker. They need
    /// separate searches because stores match the error text exactly.
    pub(crate) fn marked(shard: &'a Shard, reason: &str) -> [Self; 2] {
        IdMarker::ALL.map(|marker| Self {
            kind: Kind::Marked(shard.marked_backlog_changed.subscribe()),
            backoff: MAX_BACKOFF,
            ..Self::new(shard, &StoredError::marked(marker, reason))
        })
    }

    /// Lowers the maximum backoff to `interval`, so that the backlog is still polled regularly while it is empty.
    pub(crate) fn with_poll_interval(mut self, interval: Duration) -> Self {
        self.max_backoff = interval.max(MIN_BACKOFF);
        self
    }

    /// Resets the backoff if the backlog has probably grown. `has_waiting` is whether any message is known to be
    /// waiting for this backlog's limit.
    pub(crate) fn update_backoff(&mut self, has_waiting: bool) {
        let has_grown = match &mut self.kind {
            Kind::Unmarked => has_waiting,
            Kind::Marked(changes) => changes.borrow_and_update().has_changed(),
        };
        if has_grown {
            self.backoff = MIN_BACKOFF;
        }
    }

    /// Returns whether it is too soon for another search.
    pub(crate) fn is_backing_off(&self, now: Instant) -> bool {
        self.exhausted
            .is_some_and(|(end, cooldown)| now < end + cooldown.min(MAX_BACKOFF).max(self.backoff))
    }

    /// Makes up to `wanted` messages due now and returns how many it found. Does nothing while backing off.
    pub(crate) async fn promote(&mut self, wanted: u32) -> u32 {
        let started_at = Instant::now();
        if self.is_backing_off(started_at) {
            return 0;
        }
        let found = self.search(wanted).await.unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot bring waiting messages forward; trying again later");
            0
        });
        self.exhausted = (found < wanted).then(|| (Instant::now(), started_at.elapsed() * SEARCH_COOLDOWN_FACTOR));
        self.backoff = if found == 0 {
            let max_backoff = match self.kind {
                Kind::Unmarked => self
                    .max_backoff
                    .max(started_at.elapsed() * IDLE_BACKOFF_FACTOR)
                    .min(MAX_BACKOFF),
                Kind::Marked(_) => MAX_BACKOFF.max(started_at.elapsed() * MARKED_BACKOFF_FACTOR),
            };
            (2 * self.backoff).min(max_backoff)
        } else {
            MIN_BACKOFF
        };
        found
    }

    /// Makes up to `wanted` messages due now, ignoring the backoff. Returns fewer only if the backlog has no more.
    pub(crate) async fn search(&mut self, wanted: u32) -> Result<u32> {
        let has_cursor = self.cursor.is_some();
        let mut found = self.bring_forward(wanted).await?;
        if found < wanted && has_cursor {
            found += self.bring_forward(wanted - found).await?;
        }
        Ok(found)
    }

    async fn bring_forward(&mut self, limit: u32) -> Result<u32> {
        let Some(store) = self.shard.store().pending() else {
            return Ok(0);
        };
        let from = self.cursor.unwrap_or(SystemTime::UNIX_EPOCH);
        let times = with_store_timeout(
            self.shard,
            store.bring_forward(self.shard.group(), &self.reason, from, limit),
        )
        .await?;
        let found = u32::try_from(times.len()).unwrap_or(limit).min(limit);
        self.cursor = times.into_iter().max().filter(|_| found == limit);
        if found > 0 {
            self.shard.wake_consumers();
        }
        Ok(found)
    }
}
