//! [`AgeCheck`]: warns about deliveries that are too old to be deduplicated.

use std::time::{Duration, SystemTime};

use inbox_core::{ConsumerGroup, Message};

/// Warns once if a delivery is older than the retention period.
///
/// We purge the ids of processed messages after that period, so we would not recognize such a delivery as a duplicate.
/// We still process it, because it may simply be a new message from a long backlog.
pub(crate) struct AgeCheck(Option<Duration>);

impl AgeCheck {
    pub(crate) const fn new(retention: Option<Duration>) -> Self {
        Self(retention)
    }

    pub(crate) fn check(&mut self, group: &ConsumerGroup, message: &Message, now: SystemTime) {
        let age = || now.duration_since(message.published_at?).ok();
        if let Some(retention) = self.0.take_if(|retention| age() > Some(*retention)) {
            tracing::warn!(
                code = "message_older_than_retention",
                %group, message_id = message.original_id, origin = message.origin, ?retention,
                help = "A backlog that the group has never processed is safe. Otherwise, as after an offset reset, \
                        stop the consumer and move the subscription past the processed messages only. Keep records \
                        (`retention`) longer than the broker keeps messages. Logged once.",
                "received a message older than the retention of deduplication records; if it was processed before, its \
                 effects can repeat"
            );
        }
    }
}
