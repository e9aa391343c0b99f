//! [`Backlog`]: the messages that wait in the store for one reason, until there is room for them.
//!
//! They are ordinary waiting messages, and the reason is their error. Their due time is only a *fallback*, which counts if
//! nobody [makes them due](Backlog::make_due) sooner, as after a rollback to version 0.1.4. So nothing has to be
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
const SHORTEST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
const PAUSE_PER_SEARCH: u32 = 20;

/// A backlog that is [polled](Backlog::polled) still pauses for so many times as long as a search, once it stays empty.
const PAUSE_PER_IDLE_SEARCH: u32 = 50;

/// The backoff of an empty marked backlog grows to this multiple of a search's duration, even beyond [`LONGEST_PAUSE`].
const PAUSE_PER_MARKED_SEARCH: u32 = 200;

pub(crate) struct Backlog<'a> {
    shard: &'a AnyInbox,
    reason: String,
    kind: Kind,
    /// Where the search continues, so that it does not pass over the same messages again.
    from: Option<SystemTime>,
    /// The end of the last search that has found too little, and the shortest pause after it.
    exhausted: Option<(Instant, Duration)>,
    backoff: Duration,
    longest_backoff: Duration,
}

enum Kind {
    Unmarked,
    /// The messages have an [`IdMarker`] in front of their wait reason. Most applications never have any, and an empty search
    /// is expensive. So searches are rare unless [`Shard::marked_waits`] changes.
    Marked(watch::Receiver<()>),
}

impl<'a> Backlog<'a> {
    /// Returns the backlog of the messages whose error is exactly `reason`.
    pub(crate) fn new(shard: &'a Shard, reason: &str) -> Self {
        Self {
            shard: &shard.inbox,
            reason: reason.into(),
            kind: Kind::Unmarked,
            from: None,
            exhausted: None,
            backoff: SHORTEST_PAUSE,
            longest_backoff: LONGEST_PAUSE,
        }
    }

    /// Returns a further backlog for each id marker, because stores search for an exact error.
    pub(crate) fn marked(shard: &'a Shard, reason: &str) -> [Self; 2] {
        IdMarker::ALL.map(|marker| Self {
            kind: Kind::Marked(shard.marked_waits.subscribe()),
            backoff: LONGEST_PAUSE,
            ..Self::new(shard, &StoredError::marked(marker, reason))
        })
    }

    /// Lets it be searched at this interval, also while it is empty.
    pub(crate) fn polled(mut self, interval: Duration) -> Self {
        self.longest_backoff = interval.max(SHORTEST_PAUSE);
        self
    }

    /// Resets the backoff if the backlog has probably grown. `has_waiting` says whether any message waits for its limit.
    pub(crate) fn update_backoff(&mut self, has_waiting: bool) {
        let has_grown = match &mut self.kind {
            Kind::Unmarked => has_waiting,
            Kind::Marked(waits) => waits.borrow_and_update().has_changed(),
        };
        if has_grown {
            self.backoff = SHORTEST_PAUSE;
        }
    }

    /// Returns whether it is too soon for another search.
    pub(crate) fn backs_off(&self, now: Instant) -> bool {
        self.exhausted
            .is_some_and(|(end, pause)| now < end + pause.min(LONGEST_PAUSE).max(self.backoff))
    }

    /// Makes up to so many messages due, unless the backlog backs off. Returns their number.
    pub(crate) async fn make_due(&mut self, wanted: u32) -> u32 {
        let began = Instant::now();
        if self.backs_off(began) {
            return 0;
        }
        let found = self.search(wanted).await.unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot bring waiting messages forward; trying again later");
            0
        });
        self.exhausted = (found < wanted).then(|| (Instant::now(), began.elapsed() * PAUSE_PER_SEARCH));
        self.backoff = if found == 0 {
            let longest = match self.kind {
                Kind::Unmarked => self
                    .longest_backoff
                    .max(began.elapsed() * PAUSE_PER_IDLE_SEARCH)
                    .min(LONGEST_PAUSE),
                Kind::Marked(_) => LONGEST_PAUSE.max(began.elapsed() * PAUSE_PER_MARKED_SEARCH),
            };
            (2 * self.backoff).min(longest)
        } else {
            SHORTEST_PAUSE
        };
        found
    }

    /// Makes up to so many messages due. Returns fewer only if the backlog has no more.
    pub(crate) async fn search(&mut self, wanted: u32) -> Result<u32> {
        let is_in_the_middle = self.from.is_some();
        let mut found = self.bring_forward(wanted).await?;
        if found < wanted && is_in_the_middle {
            found += self.bring_forward(wanted - found).await?;
        }
        Ok(found)
    }

    async fn bring_forward(&mut self, limit: u32) -> Result<u32> {
        let Some(store) = self.shard.store().pending() else {
            return Ok(0);
        };
        let from = self.from.unwrap_or(SystemTime::UNIX_EPOCH);
        let times = with_store_timeout(
            self.shard,
            store.bring_forward(self.shard.group(), &self.reason, from, limit),
        )
        .await?;
        let found = u32::try_from(times.len()).unwrap_or(limit).min(limit);
        self.from = times.into_iter().max().filter(|_| found == limit);
        if found > 0 {
            self.shard.wake_consumers();
        }
        Ok(found)
    }
}
