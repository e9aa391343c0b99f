//! Finds out which message holds up an ordering key.

use crate::error::Result;
use crate::inbox::Inbox;
use crate::message::Headers;
use crate::store::Pending;
use crate::store::types::PendingMessage;

/// An ordering key whose messages wait for an earlier one.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BlockedKey {
    /// The key.
    pub ordering_key: String,
    /// The message that blocks it, without headers and payload.
    pub first: PendingMessage,
    /// The number of messages that wait for it.
    pub behind: u64,
}

/// # For operators: blocked ordering keys
impl<S: Pending> Inbox<S> {
    /// Returns the `limit` ordering keys with the most messages that wait for an earlier one. If `ordering_key` is
    /// given, looks only at that key.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Pending::queues`] and [`Pending::find_pending`].
    pub async fn blocked(&self, ordering_key: Option<&str>, limit: u32) -> Result<Vec<BlockedKey>> {
        let mut blocked = Vec::new();
        for queue in self.store.queues(self.group(), ordering_key, limit).await? {
            // If the message was just processed, its key is not stuck.
            if let Some(mut first) = self.find_pending(queue.first).await? {
                first.message.headers = Headers::new();
                first.message.payload = Vec::new();
                blocked.push(BlockedKey {
                    ordering_key: first.ordering_key.clone().unwrap_or_default(),
                    first,
                    behind: queue.length.saturating_sub(1),
                });
            }
        }
        Ok(blocked)
    }
}
