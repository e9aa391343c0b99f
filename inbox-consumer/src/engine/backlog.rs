//! [`Line`]: the messages that wait in the store for one reason, until there is room for them.
//!
//! They are ordinary waiting messages, and the reason is their error. Their due time is only a hint, which counts if nobody
//! [calls](Line::call) them sooner, as after a rollback to version 0.1.4. So nothing has to be taken back if a rate changes, a hold
//! ends, or a message leaves the line.

use std::time::{Duration, SystemTime};

use inbox_core::{Result, Transactions};
use tokio::time::Instant;

use crate::engine::store::{AnyInbox, with_store_timeout};

/// The pause after a search that has found too little grows between these limits, because it has passed over all other messages
/// that are due later. For the same reason, it is so many times as long as that search.
const SHORTEST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
const PAUSE_PER_SEARCH: u32 = 20;

pub(crate) struct Line<'a> {
    shard: &'a AnyInbox,
    reason: &'a str,
    /// Where the search continues, so that it does not pass over the same messages again.
    from: Option<SystemTime>,
    /// The end of the last search that has found too little, and the shortest pause after it.
    exhausted: Option<(Instant, Duration)>,
    backoff: Duration,
}

impl<'a> Line<'a> {
    pub(crate) const fn new(shard: &'a AnyInbox, reason: &'a str) -> Self {
        Self {
            shard,
            reason,
            from: None,
            exhausted: None,
            backoff: SHORTEST_PAUSE,
        }
    }

    /// Notes that the line has probably got more messages.
    pub(crate) fn expect_more(&mut self) {
        self.backoff = SHORTEST_PAUSE;
    }

    /// Returns whether it is too soon for another search.
    pub(crate) fn is_resting(&self, now: Instant) -> bool {
        self.exhausted
            .is_some_and(|(end, pause)| now < end + pause.max(self.backoff).min(LONGEST_PAUSE))
    }

    /// Makes up to so many messages due, unless the line is resting. Returns their number.
    pub(crate) async fn call(&mut self, wanted: u32) -> u32 {
        let began = Instant::now();
        if self.is_resting(began) {
            return 0;
        }
        let called = self.search(wanted).await.unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot bring waiting messages forward; trying again later");
            0
        });
        self.exhausted = (called < wanted).then(|| (Instant::now(), began.elapsed() * PAUSE_PER_SEARCH));
        self.backoff = if called == 0 {
            LONGEST_PAUSE.min(2 * self.backoff)
        } else {
            SHORTEST_PAUSE
        };
        called
    }

    /// Makes up to so many messages due. Returns fewer only if the line has no more.
    pub(crate) async fn search(&mut self, wanted: u32) -> Result<u32> {
        let is_in_the_middle = self.from.is_some();
        let mut called = self.bring_forward(wanted).await?;
        if called < wanted && is_in_the_middle {
            called += self.bring_forward(wanted - called).await?;
        }
        Ok(called)
    }

    async fn bring_forward(&mut self, limit: u32) -> Result<u32> {
        let Some(store) = self.shard.store().pending() else {
            return Ok(0);
        };
        let from = self.from.unwrap_or(SystemTime::UNIX_EPOCH);
        let times = with_store_timeout(
            self.shard,
            store.bring_forward(self.shard.group(), self.reason, from, limit),
        )
        .await?;
        let called = u32::try_from(times.len()).unwrap_or(limit).min(limit);
        self.from = times.into_iter().max().filter(|_| called == limit);
        if called > 0 {
            self.shard.wake_consumers();
        }
        Ok(called)
    }
}
