//! Finds the message that is blocking an ordering key.

use crate::error::Result;
use crate::inbox::Inbox;
use crate::message::Headers;
use crate::store::Pending;
use crate::store::types::PendingMessage;

/// An ordering key with messages queued behind an unfinished earlier message.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BlockedKey {
    /// The ordering key.
    pub ordering_key: String,
    /// The message at the head of the key's queue, without its headers and payload.
    pub first: PendingMessage,
    /// The number of messages queued behind `first`.
    pub behind: u64,
}

/// # For operators: blocked ordering keys
impl<S: Pending> Inbox<S> {
    /// Returns up to `limit` ordering keys with the most messages queued behind an earlier message. If `ordering_key`
    /// is given, checks only that key.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Pending::queues`] and [`Pending::find_pending`].
    pub async fn blocked(&self, ordering_key: Option<&str>, limit: u32) -> Result<Vec<BlockedKey>> {
        let mut blocked = Vec::new();
        for queue in self.store.queues(self.group(), ordering_key, limit).await? {
            // The head message may have been processed since we listed the queues, in which case the key is not stuck.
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
