//! [`Backlog`]: messages that wait in the store until a rate limit or concurrency limit has capacity for them.
//!
//! They are ordinary pending messages with a due time in the future. Their error text, the *wait reason*, names the
//! limit. When the limit has capacity, a consumer searches the store for that text and [makes the messages due
//! now](Backlog::promote).
//!
//! The stored due time is only a fallback in case no consumer does that. We therefore never need to reschedule the
//! messages when a rate changes, a paused limit resumes, or a message leaves the backlog.

use std::time::{Duration, SystemTime};

use inbox_core::{Result, Transactions};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::engine::parts::Shard;
use crate::engine::store::{AnyInbox, with_store_timeout};
use crate::stored_texts::{IdMarker, StoredError};

/// Bounds of the backoff between searches of the store for messages that wait for a limit. We back off after a search
/// finds fewer messages than requested. That case is expensive, because the store has scanned every message that is not
/// due yet.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// If a search of the store finds fewer waiting messages than requested, the next search waits at least this many times
/// as long as that search took, up to [`MAX_BACKOFF`].
const SEARCH_COOLDOWN_FACTOR: u32 = 20;

/// While searches find no waiting message, the delay between them can grow to this many times the duration of one
/// search, up to [`MAX_BACKOFF`]. Slow searches thus run less often than the [poll
/// interval](Backlog::with_poll_interval) asks.
const IDLE_BACKOFF_FACTOR: u32 = 50;

/// Messages that arrived without an id are rare, and need a [separate search](Kind::Marked). While that search finds
/// nothing, the delay can grow to this many times the duration of one search, even beyond [`MAX_BACKOFF`].
const MARKED_BACKOFF_FACTOR: u32 = 200;

pub(crate) struct Backlog<'a> {
    shard: &'a AnyInbox,
    reason: String,
    kind: Kind,
    /// The store is searched in order of due time. This is where the last search stopped, so that the next one does not
    /// scan the same messages again.
    cursor: Option<SystemTime>,
    /// Set if the last search of the store found fewer messages than requested. Holds the time at which that search
    /// ended, and the minimum delay before the next search.
    exhausted: Option<(Instant, Duration)>,
    backoff: Duration,
    max_backoff: Duration,
}

enum Kind {
    Unmarked,
    /// A backlog of messages that arrived without an id. Their stored error text starts with an [`IdMarker`], so they
    /// need a search of their own.
    ///
    /// Most applications have no such messages, and a search that finds nothing is expensive. We therefore search
    /// rarely, unless this channel ([`Shard::marked_backlog_changed`]) signals that one was added.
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

    /// Returns the backlogs of messages that wait for `reason` and arrived without an id.
    ///
    /// The error text of such a message is an [`IdMarker`] prefix followed by `reason`. Stores search by exact error
    /// text, so each prefix needs its own backlog.
    pub(crate) fn marked(shard: &'a Shard, reason: &str) -> [Self; 2] {
        IdMarker::ALL.map(|marker| Self {
            kind: Kind::Marked(shard.marked_backlog_changed.subscribe()),
            backoff: MAX_BACKOFF,
            ..Self::new(shard, &StoredError::marked(marker, reason))
        })
    }

    /// Limits the backoff to `interval`, so that we keep checking the store regularly while no message is waiting.
    pub(crate) fn with_poll_interval(mut self, interval: Duration) -> Self {
        self.max_backoff = interval.max(MIN_BACKOFF);
        self
    }

    /// Resets the backoff between searches if new messages are probably waiting in the store. `has_waiting` is whether
    /// the caller knows of a message that waits for this rate or concurrency limit.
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

    /// Moves the due time of up to `wanted` waiting messages to now, so that consumers dequeue them. Returns how many
    /// it moved. Does nothing during the backoff that follows an unsuccessful search.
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

    /// Moves the due time of up to `wanted` waiting messages to now, even during a backoff. Returns how many it moved,
    /// which is less than `wanted` only if the store finds no more.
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
