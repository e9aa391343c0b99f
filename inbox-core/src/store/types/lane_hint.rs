//! Shows a handler the priority and the tenant of its [`Message`], which a store keeps in the lane and the notes.

use super::{Lane, PendingMessage, Priority};
use crate::message::{LaneHint, Message};

impl PendingMessage {
    /// Lets [`message`](Self::message) report this job's priority and tenant, replacing any earlier hint.
    #[doc(hidden)]
    pub fn attach_lane_hint(&mut self) {
        let mut lane = Lane::of(self.priority());
        // The lane itself lacks the tenant after a delay or a retry.
        if !self.notes.is_empty() {
            lane.tenant = self.read_notes().tenant.unwrap_or_default();
        }
        self.message.lane_hint = LaneHint((lane != Lane::default()).then(|| lane.to_string().into()));
    }
}

impl Message {
    /// Returns the [priority](crate::NewMessage::priority()) of the message that a consumer has passed to your handler
    /// or step. A broker's message has normal priority. To pass it on, call [`inherit`](crate::NewMessage::inherit).
    ///
    /// Only a consumer provides this. For a message that you have looked up, call [`PendingMessage::priority`].
    pub fn priority(&self) -> Priority {
        self.hinted_lane().priority
    }

    /// Returns whether the message that a consumer has passed to your handler or step has this [fairness
    /// key](crate::NewMessage::fairness_key).
    ///
    /// A store keeps only a hash of the key. If the handler needs the tenant's name, put it into the payload too.
    pub fn has_fairness_key(&self, key: impl AsRef<str>) -> bool {
        self.hinted_lane().tenant == Lane::tenant_of(key.as_ref())
    }

    pub(super) fn hinted_lane(&self) -> Lane {
        self.lane_hint.0.as_deref().and_then(Lane::parse).unwrap_or_default()
    }
}
