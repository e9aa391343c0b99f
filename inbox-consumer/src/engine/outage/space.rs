//! [`Space`]: reports a store that answers, but has no space for the effects of messages.

use std::time::Duration;

use inbox_core::for_consumers::meter;
use inbox_core::{Error, MessageId, PendingMessage};
use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::Span;

use super::LogInterval;

const WARNINGS: Duration = Duration::from_secs(30);

/// Messages try again sooner. So after this time without a failure, others have processed or discarded them.
const MEMORY: Duration = Duration::from_secs(90);

#[derive(Default)]
pub(crate) struct Space {
    shortage: Mutex<Option<Shortage>>,
    warnings: LogInterval,
}

/// The failures since the last effect that was stored.
struct Shortage {
    /// `None` if several messages have failed. A single one may just be too large.
    only_of: Option<MessageId>,
    last_failure: Instant,
    _gauge: meter::Outage,
}

impl Space {
    pub(crate) fn was_lacking(&self, pending: &PendingMessage, span: &Span, error: &Error) {
        let mut shortage = self.shortage.lock();
        let id = pending.message.id;
        let is_the_only_one = shortage.as_ref().is_none_or(|shortage| shortage.only_of == Some(id));
        *shortage = Some(Shortage {
            only_of: is_the_only_one.then_some(id),
            last_failure: Instant::now(),
            _gauge: meter::store_outage(&pending.group),
        });
        if self.warnings.allows(WARNINGS) {
            tracing::warn!(
                parent: span,
                error = error.details(),
                "the store is out of space; messages wait until you free some, and use no attempts"
            );
        }
    }

    pub(crate) fn was_enough(&self) {
        *self.shortage.lock() = None;
    }

    pub(super) fn is_exhausted(&self) -> bool {
        let mut shortage = self.shortage.lock();
        shortage.take_if(|shortage| shortage.last_failure.elapsed() >= MEMORY);
        shortage.as_ref().is_some_and(|shortage| shortage.only_of.is_none())
    }
}
