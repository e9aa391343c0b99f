//! Inspects the stored error text of a pending message.

use crate::error::markers::POISON;
use crate::store::types::PendingMessage;

impl PendingMessage {
    /// Returns whether the last attempt failed with [`Error::poison`](crate::Error::poison), in which case a retry only
    /// helps after the handler has been changed.
    pub fn is_poison(&self) -> bool {
        self.error.contains(POISON)
    }

    pub(super) fn error_line(&self) -> &str {
        self.error.lines().next().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Message, MessageId, PendingState};

    /// A handler can wrap `Error::poison` in its own error, so `is_poison` must search the whole error text, not just
    /// its start.
    #[test]
    fn poison_is_recognized_behind_another_error() {
        let id = MessageId::new("order-17").unwrap();
        let group = "billing".try_into().unwrap();
        let mut message = PendingMessage::new(group, Message::new(id, ""), PendingState::Dead);
        assert!(!message.is_poison());
        message.error = format!("cannot bill: {}", crate::Error::poison("no amount"));
        assert!(message.is_poison());
    }
}
