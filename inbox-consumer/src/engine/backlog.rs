//! [`Backlog`]: the messages that wait in the store for one reason, until there is room for them.
//!
//! They are ordinary waiting messages, and the reason is their error. Their due time is only a *fallback*, which counts if
//! nobody [makes them due](Backlog::promote) sooner, as after a rollback to version 0.1.4. So nothing has to be
//! taken back if a rate changes, a hold ends, or a message leaves the backlog.

use std::time::{Duration, SystemTime};

use inbox_core::{Result, Transactions};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::engine::parts::Shard;
use crate::engine::store::{AnyInbox, with_store_timeout};
use crate::stored_texts::{IdMarker, StoredError};

/// The pause after a search that has found too little grows between these limits, because it has passed over all other messages
/// that are due later. For the same reason, it is so many times as long as that search.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
const SEARCH_COOLDOWN_FACTOR: u32 = 20;

/// A backlog that is [polled](Backlog::with_poll_interval) still pauses for so many times as long as a search, once it stays empty.
const IDLE_BACKOFF_FACTOR: u32 = 50;

/// The backoff of an empty marked backlog grows to this multiple of a search's duration, even beyond [`MAX_BACKOFF`].
const MARKED_BACKOFF_FACTOR: u32 = 200;

pub(crate) struct Backlog<'a> {
    shard: &'a AnyInbox,
    reason: String,
    kind: Kind,
    /// Where the search continues, so that it does not pass over the same messages again.
    cursor: Option<SystemTime>,
    /// The end of the last search that has found too little, and the shortest pause after it.
    exhausted: Option<(Instant, Duration)>,
    backoff: Duration,
    max_backoff: Duration,
}

enum Kind {
    Unmarked,
    /// The messages have an [`IdMarker`] in front of their wait reason. Most applications never have any, and an empty search
    /// is expensive. So searches are rare unless [`Shard::marked_backlog_changed`] changes.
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

    /// Returns a further backlog for each id marker, because stores search for an exact error.
    pub(crate) fn marked(shard: &'a Shard, reason: &str) -> [Self; 2] {
        IdMarker::ALL.map(|marker| Self {
            kind: Kind::Marked(shard.marked_backlog_changed.subscribe()),
            backoff: MAX_BACKOFF,
            ..Self::new(shard, &StoredError::marked(marker, reason))
        })
    }

    /// Lets it be searched at this interval, also while it is empty.
    pub(crate) fn with_poll_interval(mut self, interval: Duration) -> Self {
        self.max_backoff = interval.max(MIN_BACKOFF);
        self
    }

    /// Resets the backoff if the backlog has probably grown. `has_waiting` says whether any message waits for its limit.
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

    /// Makes up to so many messages due, unless the backlog backs off. Returns their number.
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

    /// Makes up to so many messages due. Returns fewer only if the backlog has no more.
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
