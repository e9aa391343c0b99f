//! [`Message::age`], and the times that a consumer adds to a message for it.

use std::time::{Duration, SystemTime};

use super::Message;

/// What the current process knows about a message's age, in addition to the message's own times. Never stored.
#[derive(Debug, Clone, Copy, Eq)]
pub enum AgeHint {
    /// The message does not come from a consumer, or has its own time.
    None,
    /// The store saved the message, or the consumer received it, at this time.
    ArrivedAt(SystemTime),
    /// The age on a test's virtual clock, which overrides the message's own times.
    Virtual(Duration),
}

/// All hints are equal, so that a message still equals the one that was published or saved.
impl PartialEq for AgeHint {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl AgeHint {
    /// Attaches this hint to `message`, replacing any earlier hint.
    pub const fn attach(self, message: &mut Message) {
        message.age_hint = self;
    }
}

impl Message {
    /// Returns how old the message is, so that a handler can expire the message or stop postponing it.
    ///
    /// The age counts from the first of these times that exists:
    ///
    /// 1. The [due time](Self::due_at) of a timer or a scheduled run.
    /// 2. [`published_at`](Self::published_at).
    /// 3. The time at which the store saved the message, or else at which the consumer received it.
    ///
    /// **A delayed job's age includes its delay**, and an operator's retry of a dead letter does not reset the age. A
    /// RabbitMQ message's age excludes its time in the queue. On a store without [`Pending`](crate::Pending), the
    /// third time restarts with each redelivery.
    ///
    /// This compares the broker's or the store's clock with the local one, and returns zero if the time is in the
    /// future. Only `Consumer` provides the third time, so the age is also zero for a message from elsewhere that has
    /// neither of the first two. Under `TestKit`, the age follows the kit's virtual clock.
    pub fn age(&self) -> Duration {
        let arrived_at = match self.age_hint {
            AgeHint::Virtual(age) => return age,
            AgeHint::ArrivedAt(time) => Some(time),
            AgeHint::None => None,
        };
        let start = self.due_at().or(self.published_at).or(arrived_at);
        start.and_then(|start| start.elapsed().ok()).unwrap_or_default()
    }
}
