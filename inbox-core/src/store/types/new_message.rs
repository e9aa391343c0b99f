//! [`NewMessage`], a message that the application enqueues, and [`Enqueued`], the result of enqueuing it.

use std::time::Duration;

use serde::Serialize;

use super::{Lane, Notes, Owner, PendingMessage, PendingState, Priority};
#[cfg(doc)]
use crate::Transactions;
use crate::claim::Processed;
use crate::error::{Error, ErrorKind, Result};
use crate::message::follow_up;
use crate::message::headers::is_trace_header;
use crate::message::{ConsumerGroup, Fingerprint, Key, Message, MessageId};

const CONTENT_TYPE: &str = "Content-Type";

/// The maximum size of a new message's subject, header names and header values together.
const MAX_METADATA_BYTES: usize = 1024 * 1024;
const MAX_HEADERS: usize = 10_000;

/// The prefix of the headers that this library adds. They can hold an ordering key, or the original payload of a
/// repaired message that a handler forwards. Neither has a limit.
const RESERVED_PREFIX: &str = "Inbox-";

/// A message to [enqueue](crate::Inbox::enqueue).
///
/// A new message can have up to 10,000 headers, and up to 1 MiB in its subject and headers together. Reserved `Inbox-`
/// headers do not count. Messages from a broker, and those that are already stored, have no such limit.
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
    /// See [`priority`](Self::priority()).
    pub priority: Priority,
    /// The [tenant part](Lane::tenant) for the [fairness key](Self::fairness_key), or empty.
    pub(crate) tenant: String,
    /// Whether the tenant comes from [`inherit`](Self::inherit), and so yields to an ordering key.
    is_tenant_inherited: bool,
    id_origin: IdOrigin,
    is_first_wins: bool,
}

/// Who chose a message's id. The variants hold a copy of the id, because the application can still replace it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum IdOrigin {
    Application,
    /// Random, so it differs if the caller runs again.
    Generated(MessageId),
    /// Derived from the message's cause, subject and payload.
    Content(MessageId),
    /// Derived from the message's cause and a name.
    FollowUp(MessageId),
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

    /// Creates an empty message with a new id.
    pub(crate) fn with_generated_id() -> Self {
        let id = MessageId::generate();
        Self {
            id_origin: IdOrigin::Generated(id),
            ..Message::new(id, []).into()
        }
    }

    /// Returns the message's id, to look up its [status](crate::Inbox::status) or [cancel](crate::Inbox::cancel) it.
    pub const fn id(&self) -> MessageId {
        self.message.id
    }

    /// Returns whether the id is still the one that [`job`](Self::job) has generated.
    #[doc(hidden)]
    pub fn has_generated_id(&self) -> bool {
        self.id_origin == IdOrigin::Generated(self.message.id)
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
    pub fn with_json(self, value: &(impl Serialize + ?Sized)) -> Result<Self> {
        let payload = serde_json::to_vec(value).map_err(|error| {
            Error::new(
                ErrorKind::InvalidInput,
                "cannot write the payload as JSON; change its type",
            )
            .with_source(error)
        })?;
        Ok(self.with_content("application/json", payload))
    }

    pub(crate) fn with_content(mut self, content_type: &str, payload: Vec<u8>) -> Self {
        self.message.payload = payload;
        self.message.headers.remove(CONTENT_TYPE);
        self.header(CONTENT_TYPE, content_type)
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

    /// Sets the ordering key. Only one consumer at a time works on the messages that share this key.
    ///
    /// The message runs after any message with this key that was enqueued earlier in the same transaction, or committed
    /// before this message was enqueued. Messages from concurrent transactions can run in either order.
    ///
    /// With sharded Redis, these guarantees hold per shard.
    pub fn ordering_key(mut self, key: impl Into<String>) -> Self {
        self.ordering_key = Some(key.into());
        if self.is_tenant_inherited {
            self.tenant.clear();
        }
        self
    }

    /// Sets the priority. The default is [`Priority::Normal`].
    ///
    /// A consumer dequeues a job only if it can start no due job of a higher priority, so steady high-priority work
    /// starves the rest. Jobs that a consumer has already dequeued go first, and so does an earlier job with the same
    /// ordering key. With sharded Redis, priorities hold per shard.
    pub const fn priority(mut self, priority: Priority) -> Self {
        self.priority = priority;
        self
    }

    /// Sets the fairness key, such as a tenant's id. Within a priority, the keys that have due jobs take turns, so one
    /// key's flood does not delay the others. A key that is alone uses all workers.
    ///
    /// A job cannot also have an [ordering key](Self::ordering_key()), and enqueuing such a job fails.
    pub fn fairness_key(mut self, key: impl AsRef<str>) -> Self {
        self.tenant = Lane::tenant_of(key.as_ref());
        self.is_tenant_inherited = false;
        self
    }

    /// Replaces the priority and the fairness key with those of `parent`, the message that a handler or a step has
    /// received. Without this call, a job inherits nothing, so the child of an urgent job waits behind normal ones.
    ///
    /// A job with an [ordering key](Self::ordering_key()) gets only the priority, whichever you set first.
    pub fn inherit(mut self, parent: &Message) -> Self {
        let lane = parent.hinted_lane();
        (self.priority, self.tenant) = (lane.priority, lane.tenant);
        self.is_tenant_inherited = true;
        if self.ordering_key.is_some() {
            self.tenant.clear();
        }
        self
    }

    /// Returns whether the application has called [`fairness_key`](Self::fairness_key).
    pub(crate) fn has_own_tenant(&self) -> bool {
        !self.tenant.is_empty() && !self.is_tenant_inherited
    }

    /// Lets the first message with this id win. If a different message already has the id, this one is dropped, and the
    /// result is [`Enqueued::Duplicate`] instead of an error.
    ///
    /// Use this if the id alone identifies the event and its repeats can differ, as a webhook's redeliveries do.
    pub const fn first_wins(mut self) -> Self {
        self.is_first_wins = true;
        self
    }

    pub(crate) const fn is_first_wins(&self) -> bool {
        self.is_first_wins
    }

    /// Checks the keys, and the limits on the subject and headers. Call this only when the application hands a message over, because
    /// larger messages may already be stored.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if the message exceeds a limit.
    #[doc(hidden)]
    pub fn check_size(&self) -> Result<()> {
        if self.ordering_key.is_some() && self.has_own_tenant() {
            let why = "it has both an ordering key and a fairness key, so it was not stored; remove one of them";
            return Err(Error::invalid("message", &self.message.original_id, why));
        }
        let Message { subject, headers, .. } = &self.message;
        let (mut count, mut bytes) = (0, subject.len());
        for (name, value) in headers.iter().filter(|(name, _)| !name.starts_with(RESERVED_PREFIX)) {
            count += 1;
            bytes += name.len() + value.len();
        }
        let problem = if count > MAX_HEADERS {
            format!("it has {count} headers, and the limit is {MAX_HEADERS}")
        } else if bytes > MAX_METADATA_BYTES {
            format!("its subject and headers have {bytes} bytes, and the limit is {MAX_METADATA_BYTES}")
        } else {
            return Ok(());
        };
        let why = format!("{problem}, so it was not stored; move the data to the payload");
        Err(Error::invalid("message", &self.message.original_id, why))
    }

    /// Converts this message into the pending message to store for `group`, and its delay.
    pub fn into_pending(mut self, group: ConsumerGroup) -> (PendingMessage, Duration) {
        self.message.attempt = 0;
        self.message.token = 0;
        let mut pending = PendingMessage::new(group, self.message, PendingState::Waiting);
        pending.ordering_key = self.ordering_key;
        let mut lane = Lane::of(self.priority);
        if !self.tenant.is_empty() && pending.ordering_key.is_none() {
            // A tenant's lane holds only due jobs. A consumer moves a delayed job there, so the notes keep the tenant.
            if self.delay.is_zero() {
                lane.tenant.clone_from(&self.tenant);
            } else {
                lane.owner = Owner::Tenants;
            }
            let notes = Notes {
                tenant: Some(self.tenant),
                ..Notes::default()
            };
            pending.notes = notes.to_json();
        }
        if lane != Lane::default() {
            pending.lane = lane.to_string();
        }
        (pending, self.delay)
    }

    /// Marks the id as derived from the message's cause, subject and payload. Two messages with this id then also
    /// conflict if they differ only in their [delay](Self::delay()).
    pub const fn with_derived_id(mut self) -> Self {
        self.id_origin = IdOrigin::Content(self.message.id);
        self
    }

    /// Marks the id as derived from the message's cause and a name, so that it repeats if the cause runs again.
    #[doc(hidden)]
    pub const fn with_follow_up_id(mut self) -> Self {
        self.id_origin = IdOrigin::FollowUp(self.message.id);
        self
    }

    pub(crate) fn is_follow_up(&self) -> bool {
        self.id_origin == IdOrigin::FollowUp(self.message.id)
    }

    /// Hashes the message's content. If an id is enqueued twice, the hashes show whether the second call repeats the
    /// first or passes a different message.
    ///
    /// The hash excludes the trace headers, because they can change when a call is repeated.
    pub(crate) fn fingerprint(&self) -> Fingerprint {
        let message = &self.message;
        // The delay can change when a call is repeated, so we normally leave it out. The exception is an id that is
        // derived from the content. If one message causes two reminders that differ only in their delay, both get the
        // same id, and the second must not be mistaken for a repeat of the first.
        let delay = if self.id_origin == IdOrigin::Content(message.id) {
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
            priority: Priority::Normal,
            tenant: String::new(),
            is_tenant_inherited: false,
            id_origin: IdOrigin::Application,
            is_first_wins: false,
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
            (Some(stored), Some(given)) if message.is_follow_up && follow_up::repeats(given, stored) => {
                Ok(Self::Duplicate)
            }
            (Some(stored), Some(given)) if stored.contradicts(given) => Err(Error::new(
                ErrorKind::PayloadMismatch,
                format!(
                    "group {} already has a different message with the id {:?}, so this one was not stored; give each \
                     message its own id or, if it only repeats the first, call `NewMessage::first_wins`",
                    message.group, message.message.original_id
                ),
            )),
            _ => Ok(Self::Duplicate),
        }
    }
}

impl Error {
    /// Creates the [`ErrorKind::InFlight`] error for [`Transactions::enqueue`]. For store authors.
    ///
    /// Return this error if someone else is working on a message with the same id, in an open transaction or under a
    /// lease.
    pub fn not_enqueued(key: &Key) -> Self {
        let message = format!(
            "could not enqueue {key}, because someone else is working on a message with this id and may still fail; \
             roll back, and run the transaction again"
        );
        Self::new(ErrorKind::InFlight, message)
    }
}
