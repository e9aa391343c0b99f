//! [`Publisher`], the trait through which an outbox sends messages to a broker.

use std::sync::Arc;

use async_trait::async_trait;
use inbox_core::{Message, Result};

use crate::stored_texts::FOLLOW_UP_ORIGIN;

/// Returns `true` for a [named follow-up](crate::Outbox::follow_up_as). After a restore, its copies can have different
/// payloads. So if the broker knows its id, a [`Publisher`] counts it as published without comparing them.
pub fn is_named_follow_up(message: &Message) -> bool {
    message.origin.starts_with(FOLLOW_UP_ORIGIN)
}

/// Returns whether a message seems to be the application's own. Brokers give theirs a position or a time.
pub(crate) fn looks_enqueued(message: &Message) -> bool {
    (message.origin.is_empty() && message.published_at.is_none()) || is_named_follow_up(message)
}

/// Publishes the messages of an outbox to a broker.
#[async_trait]
pub trait Publisher: Send + Sync + 'static {
    /// Publishes all messages at once, and waits for the broker's confirmations. Returns one result per message, in the
    /// same order. `Ok` means that the broker has **stored** the message, because the relay then deletes it.
    ///
    /// Each message goes to its [`subject`](Message::subject) with its headers and payload. Its
    /// [`original_id`](Message::original_id) goes where the broker's consumer looks for an id by default, and replaces
    /// a header of that name.
    ///
    /// A relay makes one call per subject, and many at the same time. A subject whose destination is full or silent should
    /// not delay the other calls. The order within and between them does not matter: the relay passes a
    /// message only after the previous one with its ordering key is confirmed. A call should return within 15 seconds,
    /// also if the broker is silent.
    ///
    /// # Errors
    ///
    /// The error of a message decides what the relay does with it:
    ///
    /// - [`ErrorKind::InvalidInput`](inbox_core::ErrorKind::InvalidInput): the broker will never accept **this**
    ///   message, for example because it is too large or unroutable. It becomes a dead letter. It must not make the other
    ///   messages fail in this way.
    /// - Any other error: the broker is unavailable or full, or its answer was lost. The relay publishes the message
    ///   again after a pause, and counts no attempt.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, any of the messages may have been published. Later calls must still work.
    async fn publish(&self, messages: &[&Message]) -> Vec<Result<()>>;

    /// Returns the same text for subjects that are known to share a destination. They then share a call, and its backoff.
    #[doc(hidden)]
    fn destination<'s>(&self, subject: &'s str) -> &'s str {
        subject
    }
}

/// Lets relays share a publisher, or choose one at run time with `Arc<dyn Publisher>`.
#[async_trait]
impl<P: Publisher + ?Sized> Publisher for Arc<P> {
    async fn publish(&self, messages: &[&Message]) -> Vec<Result<()>> {
        P::publish(self, messages).await
    }

    #[doc(hidden)]
    fn destination<'s>(&self, subject: &'s str) -> &'s str {
        P::destination(self, subject)
    }
}
