//! [`NewMessage`], a message that the application enqueues, and [`Enqueued`], the result of that.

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
    /// The message that a consumer gets. Its attempt and token are ignored.
    pub message: Message,
    /// See [`delay`](Self::delay()).
    pub delay: Duration,
    /// See [`ordering_key`](Self::ordering_key()).
    pub ordering_key: Option<String>,
    /// The id, if the library has derived it and not the application.
    derived_id: Option<MessageId>,
}

impl NewMessage {
    /// Creates a message that is due at once. `id` is read as by [`MessageId::new`].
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
    /// Returns [`ErrorKind::InvalidInput`] if `id` is blank or the nil UUID, or if `value` has no JSON form.
    pub fn json(id: impl AsRef<str>, value: &(impl Serialize + ?Sized)) -> Result<Self> {
        Self::new(id, [])?.with_json(value)
    }

    /// Replaces the payload with `value` as JSON, and sets the header `Content-Type`.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if `value` has no JSON form, such as a map whose keys are not text.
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

    /// Makes the message due this long after it is enqueued, by the store's clock. Later messages with the same
    /// ordering key wait for it. To move it later, use a [`Timer`](crate::Timer) instead.
    pub const fn delay(mut self, delay: Duration) -> Self {
        self.delay = delay;
        self
    }

    /// Sets the ordering key. Only one consumer at a time has messages with this key.
    ///
    /// The message runs after those that its transaction has enqueued earlier, and after those that were committed
    /// before it was enqueued. Messages of overlapping transactions run in either order.
    ///
    /// With the shards of Redis, all this holds per shard.
    pub fn ordering_key(mut self, key: impl Into<String>) -> Self {
        self.ordering_key = Some(key.into());
        self
    }

    /// Returns the message as a store keeps it for `group`, and its delay.
    pub fn into_pending(mut self, group: ConsumerGroup) -> (PendingMessage, Duration) {
        self.message.attempt = 0;
        self.message.token = 0;
        let mut pending = PendingMessage::new(group, self.message, PendingState::Waiting);
        pending.ordering_key = self.ordering_key;
        (pending, self.delay)
    }

    /// Says that the application has not chosen the id, so that it cannot mean two different messages to be one.
    #[doc(hidden)]
    pub const fn with_derived_id(mut self) -> Self {
        self.derived_id = Some(self.message.id);
        self
    }

    pub(crate) fn has_derived_id(&self) -> bool {
        self.derived_id == Some(self.message.id)
    }

    /// Leaves out what differs when an application enqueues the same message again: its trace, and its delay.
    pub(crate) fn fingerprint(&self) -> Fingerprint {
        let message = &self.message;
        // The delay is all that tells two reminders of one cause apart.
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
    /// Returns the answer of [`Transactions::enqueue`] for a message whose id has this record. For authors of stores.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::PayloadMismatch`] if the record is that of a message with other content. The transaction
    /// must still be usable after this error.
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
    /// Creates the [`ErrorKind::InFlight`] error of [`Transactions::enqueue`]. For authors of stores.
    pub fn not_enqueued(key: &Key) -> Self {
        let message = format!(
            "could not enqueue {key}, because someone else is working on a message with this id and may still fail; \
             roll back, and run the transaction again"
        );
        Self::new(ErrorKind::InFlight, message)
    }
}
