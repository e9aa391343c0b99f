//! [`NewMessage`], a message that the application enqueues, and [`Enqueued`], the result of enqueuing it.

use std::time::Duration;

use serde::Serialize;

use super::{PendingMessage, PendingState};
#[cfg(doc)]
use crate::Transactions;
use crate::claim::Processed;
use crate::error::{Error, ErrorKind, Result};
use crate::message::headers::is_trace_header;
use crate::message::{ConsumerGroup, Fingerprint, Key, Message, MessageId};

const CONTENT_TYPE: &str = "Content-Type";

/// A message to [enqueue](crate::Inbox::enqueue).
///
/// ```
/// use std::time::Duration;
/// use inbox_core::NewMessage;
///
/// let reminder = NewMessage::new("reminder-17", r#"{"invoice":17}"#)?
///     .subject("invoices.remind")
///     .header("Content-Type", "application/json")
///     .delay(Duration::from_secs(3600));
/// assert_eq!(reminder.message.original_id, "reminder-17");
/// # Ok::<_, inbox_core::Error>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
#[must_use = "a message does nothing until it is enqueued"]
pub struct NewMessage {
    /// The message that the consumer will receive. Its `attempt` and `token` fields are ignored.
    pub message: Message,
    /// See [`delay`](Self::delay()).
    pub delay: Duration,
    /// See [`ordering_key`](Self::ordering_key()).
    pub ordering_key: Option<String>,
    /// The message id, if the library derived it instead of the application choosing it.
    derived_id: Option<MessageId>,
}

impl NewMessage {
    /// Creates a message that is due immediately. `id` is parsed by [`MessageId::new`].
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if `id` is blank or the nil UUID.
    pub fn new(id: impl AsRef<str>, payload: impl Into<Vec<u8>>) -> Result<Self> {
        let mut message = Message::new(MessageId::new(&id)?, payload);
        id.as_ref().clone_into(&mut message.original_id);
        Ok(message.into())
    }

    /// Creates a message whose payload is `value` as JSON.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if `id` is blank or the nil UUID, or if `value` cannot be serialized as
    /// JSON.
    pub fn json(id: impl AsRef<str>, value: &(impl Serialize + ?Sized)) -> Result<Self> {
        Self::new(id, [])?.with_json(value)
    }

    /// Replaces the payload with `value` as JSON, and sets the `Content-Type` header.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if `value` cannot be serialized as JSON, such as a map with non-string keys.
    pub fn with_json(mut self, value: &(impl Serialize + ?Sized)) -> Result<Self> {
        self.message.payload = serde_json::to_vec(value).map_err(|error| {
            Error::new(
                ErrorKind::InvalidInput,
                "cannot write the payload as JSON; change its type",
            )
            .with_source(error)
        })?;
        self.message.headers.remove(CONTENT_TYPE);
        Ok(self.header(CONTENT_TYPE, "application/json"))
    }

    /// Sets the subject, topic or routing key.
    pub fn subject(mut self, subject: impl Into<String>) -> Self {
        self.message.subject = subject.into();
        self
    }

    /// Appends a header.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<Vec<u8>>) -> Self {
        self.message.headers.push(name, value);
        self
    }

    /// Makes the message due `delay` after it is enqueued, by the store's clock.
    ///
    /// Later messages with the same ordering key wait for this message. If you need to reschedule the message
    /// afterward, use a [`Timer`](crate::Timer) instead.
    pub const fn delay(mut self, delay: Duration) -> Self {
        self.delay = delay;
        self
    }

    /// Sets the ordering key. Only one consumer at a time holds messages with this key.
    ///
    /// The message runs after any message with this key that was enqueued earlier in the same transaction, or committed
    /// before this message was enqueued. Messages from concurrent transactions can run in either order.
    ///
    /// With sharded Redis, these guarantees hold per shard.
    pub fn ordering_key(mut self, key: impl Into<String>) -> Self {
        self.ordering_key = Some(key.into());
        self
    }

    /// Converts this message into the pending message to store for `group`, and its delay.
    pub fn into_pending(mut self, group: ConsumerGroup) -> (PendingMessage, Duration) {
        self.message.attempt = 0;
        self.message.token = 0;
        let mut pending = PendingMessage::new(group, self.message, PendingState::Waiting);
        pending.ordering_key = self.ordering_key;
        (pending, self.delay)
    }

    /// Marks the id as derived by the library. The application did not choose the id, so it cannot have intended two
    /// different messages with this id to be deduplicated, and a content mismatch is always an error.
    #[doc(hidden)]
    pub const fn with_derived_id(mut self) -> Self {
        self.derived_id = Some(self.message.id);
        self
    }

    pub(crate) fn has_derived_id(&self) -> bool {
        self.derived_id == Some(self.message.id)
    }

    /// Fingerprints the content, to tell a repeated enqueue from a different message with the same id. Excludes what
    /// can differ between repeats: the trace headers and, unless the id is derived, the delay.
    pub(crate) fn fingerprint(&self) -> Fingerprint {
        let message = &self.message;
        // Two reminders caused by the same message can get the same derived id and differ only in their delay.
        let delay = if self.has_derived_id() {
            self.delay
        } else {
            Duration::ZERO
        };
        let delay = delay.as_micros().to_be_bytes();
        let key = self.ordering_key.as_deref().unwrap_or_default();
        let headers = message.headers.iter().filter(|(name, _)| !is_trace_header(name));
        let parts = [message.subject.as_bytes(), &message.payload, key.as_bytes(), &delay];
        Fingerprint::of_content(
            parts
                .into_iter()
                .chain(headers.flat_map(|(name, value)| [name.as_bytes(), value])),
        )
    }
}

impl From<Message> for NewMessage {
    fn from(message: Message) -> Self {
        Self {
            message,
            delay: Duration::ZERO,
            ordering_key: None,
            derived_id: None,
        }
    }
}

/// The result of [`Inbox::enqueue`](crate::Inbox::enqueue).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Enqueued {
    /// The message is stored when the transaction commits.
    New,
    /// The group already has a message with this id, pending or processed. Nothing was changed.
    Duplicate,
}

impl Enqueued {
    /// Returns the result of [`Transactions::enqueue`] for a message whose id already has `record`. For store authors.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::PayloadMismatch`] if the record belongs to a message with different content. The
    /// transaction must still be usable after this error.
    pub fn duplicate_of(message: &PendingMessage, record: Processed) -> Result<Self> {
        match (record.fingerprint, message.content) {
            (Some(stored), Some(given)) if stored.contradicts(given) => Err(Error::new(
                ErrorKind::PayloadMismatch,
                format!(
                    "group {} already has a different message with the id {:?}, so this one was not stored; give each \
                     message its own id",
                    message.group, message.message.original_id
                ),
            )),
            _ => Ok(Self::Duplicate),
        }
    }
}

impl Error {
    /// Creates the [`ErrorKind::InFlight`] error that [`Transactions::enqueue`] returns if the message is in flight or
    /// leased. For store authors.
    pub fn not_enqueued(key: &Key) -> Self {
        let message = format!(
            "could not enqueue {key}, because someone else is working on a message with this id and may still fail; \
             roll back, and run the transaction again"
        );
        Self::new(ErrorKind::InFlight, message)
    }
}
