//! [`Retention`]: how long a consumer keeps records.

use std::time::{Duration, SystemTime};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use inbox_core::for_consumers::purge_from_start;
use inbox_core::{Inbox, Message, Purge, RecordAges, Result, Upkeep};

use crate::parts::Shard;

/// The longest time between two purges.
const PURGE_INTERVAL: Duration = Duration::from_secs(10 * 60);

/// Calls [`Upkeep::record_ages`].
pub(crate) type Ages<S> = fn(&Inbox<S>) -> BoxFuture<'_, Result<RecordAges>>;

/// Holds functions, because only a consumer with a retention requires that its store implements [`Upkeep`].
pub(crate) struct Retention<S> {
    duration: Duration,
    keep: fn(&Inbox<S>, Duration) -> BoxFuture<'_, Result<()>>,
    pub(crate) ages: Ages<S>,
    purge: fn(&Shard<S>, Duration) -> Result<BoxFuture<'static, ()>>,
}

impl<S> Retention<S> {
    pub(crate) fn new(duration: Duration) -> Self
    where
        S: Upkeep,
    {
        Self {
            duration,
            keep: |inbox, duration| inbox.store().keep_records_for(inbox.group(), duration),
            ages: |inbox| inbox.store().record_ages(inbox.group()),
            purge: |shard, duration| {
                let (interval, purge) = (PURGE_INTERVAL.min(duration / 4), Purge::older_than(duration));
                let idle = shard.started().map(|start| start.idle);
                Ok(Box::pin(purge_from_start(&shard.inbox, interval, purge, idle)?))
            },
        }
    }

    pub(crate) const fn age_check(&self) -> AgeCheck {
        AgeCheck(Some(self.duration))
    }

    /// Stops the store from deleting records earlier by itself.
    pub(crate) async fn keep_records(&self, inbox: &Inbox<S>) -> Result<()> {
        (self.keep)(inbox, self.duration).await
    }

    pub(crate) async fn ages(&self, inbox: &Inbox<S>) -> Result<RecordAges> {
        (self.ages)(inbox).await
    }

    /// Returns a future that deletes old records until it is dropped, or an error if the retention is zero.
    pub(crate) fn purging(&self, shard: &Shard<S>) -> Result<BoxFuture<'static, ()>> {
        (self.purge)(shard, self.duration)
    }
}

/// Without checkpoints, warns once if the broker keeps messages for longer than the consumer keeps records. Such a message
/// still runs, because it looks the same as one from a long backlog.
#[derive(Default)]
pub(crate) struct AgeCheck(Option<Duration>);

impl AgeCheck {
    pub(crate) fn look_at(&mut self, message: &Message) {
        let age = || SystemTime::now().duration_since(message.published_at?).ok();
        if let Some(retention) = self.0.take_if(|retention| age() > Some(*retention)) {
            tracing::warn!(
                message_id = message.original_id,
                origin = message.origin,
                ?retention,
                "the broker delivers messages that are older than the retention, so their effects can be repeated; keep \
                 records for longer than the broker keeps messages"
            );
        }
    }
}
