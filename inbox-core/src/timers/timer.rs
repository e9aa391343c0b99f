//! [`Timer`], a named delayed message, and [`Cancellation`], the result of cancelling one.

use std::sync::Once;
use std::time::{Duration, SystemTime};

use serde::Serialize;

use crate::error::{Error, ErrorKind, Result};
use crate::message::{Message, MessageId, check_name};
use crate::running_handler::{handled_batch, handled_message};
use crate::store::types::{NewMessage, PendingMessage, PendingState, Priority};

const MAX_NAME_BYTES: usize = 255;

/// A delayed message that can be rescheduled or cancelled by name. See [`Inbox::set_timer`](crate::Inbox::set_timer).
///
/// ```
/// use std::time::Duration;
/// use inbox_core::Timer;
///
/// let reminder = Timer::json("remind-17", &17)?
///     .subject("invoices.remind")
///     .after(Duration::from_secs(14 * 24 * 3600));
/// # Ok::<_, inbox_core::Error>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use = "a timer does nothing until it is set"]
pub struct Timer {
    pub(super) name: String,
    pub(super) id: Option<String>,
    /// The message, which gets its id when the timer is set.
    pub(crate) message: NewMessage,
    pub(super) at: Option<SystemTime>,
}

impl Timer {
    /// Creates a timer that is due immediately. Names are scoped to a consumer group, and compared byte for byte.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if `name` is blank, has more than 255 bytes, or contains a control
    /// character.
    pub fn new(name: impl Into<String>, payload: impl Into<Vec<u8>>) -> Result<Self> {
        let name = name.into();
        check_timer_name(&name)?;
        Ok(Self {
            name,
            id: None,
            message: Message::new(MessageId::MAX, payload).into(),
            at: None,
        })
    }

    /// Creates a timer whose payload is `value` as JSON.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`new`](Self::new) and [`NewMessage::with_json`].
    pub fn json(name: impl Into<String>, value: &(impl Serialize + ?Sized)) -> Result<Self> {
        let mut timer = Self::new(name, [])?;
        timer.message = timer.message.with_json(value)?;
        Ok(timer)
    }

    /// Makes the timer due `delay` after it is set, by the store's clock. The maximum delay is 100 years.
    pub const fn after(mut self, delay: Duration) -> Self {
        self.message.delay = delay;
        self.at = None;
        self
    }

    /// Makes the timer due at `time`, by the store's clock. A time in the past makes the timer due immediately.
    pub const fn at(mut self, time: SystemTime) -> Self {
        self.at = Some(time);
        self
    }

    /// Sets the id of the timer's message, which is parsed as in [`MessageId::new`].
    ///
    /// **Use a new id each time you set a timer**, but the same id when your transaction is retried. A timer whose id
    /// has been used before becomes a dead letter when it is due.
    ///
    /// In a consumer's single-message handler, you can omit the id. It is then derived from the timer's name and the
    /// message being handled.
    pub fn id(mut self, id: impl Into<String>) -> Self {
        self.id = Some(id.into());
        self
    }

    /// Sets the subject, topic or routing key.
    pub fn subject(mut self, subject: impl Into<String>) -> Self {
        self.message = self.message.subject(subject);
        self
    }

    /// Appends a header.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<Vec<u8>>) -> Self {
        self.message = self.message.header(name, value);
        self
    }

    /// Sets the [ordering key](NewMessage::ordering_key()). The message joins the queue for this key only when the
    /// timer is due, so it does not block other messages before then.
    pub fn ordering_key(mut self, key: impl Into<String>) -> Self {
        self.message = self.message.ordering_key(key);
        self
    }

    /// Sets the [priority](NewMessage::priority()) of the timer's message. Timers themselves fire in the order of their
    /// due times.
    pub const fn priority(mut self, priority: Priority) -> Self {
        self.message.priority = priority;
        self
    }

    /// Sets the [fairness key](NewMessage::fairness_key) of the timer's message. A timer cannot also have an [ordering
    /// key](Self::ordering_key), and setting such a timer fails.
    pub fn fairness_key(mut self, key: impl AsRef<str>) -> Self {
        self.message = self.message.fairness_key(key);
        self
    }

    /// Gives the timer's message the priority and the fairness key of `parent`, like [`NewMessage::inherit`]. A
    /// [requested run](crate::Inbox::request_run) has an ordering key, so it gets only the priority.
    pub fn inherit(mut self, parent: &Message) -> Self {
        self.message = self.message.inherit(parent);
        self
    }

    /// Returns the payload of the timer's message.
    pub fn payload(&self) -> &[u8] {
        &self.message.message.payload
    }

    pub(crate) fn stored(name: &str, message: NewMessage, at: SystemTime) -> Self {
        Self {
            name: name.into(),
            id: Some(message.message.original_id.clone()),
            message,
            at: Some(at),
        }
    }

    /// Returns the id of the message whose handler is setting this timer. The timer's own id will be derived from it.
    ///
    /// Returns `None` if the timer has an explicit id, or if no single-message handler is running. Used by the outbox.
    #[doc(hidden)]
    pub fn cause(&self) -> Option<MessageId> {
        let (_, cause) = handled_message()?;
        self.id.is_none().then_some(cause)
    }

    /// Gives the timer's message its id, and then applies `change` to the message. Used by the outbox.
    ///
    /// If the timer has no explicit id, one is derived from the timer's name and the message being handled.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if there is no valid id, and the error of `change`.
    #[doc(hidden)]
    pub fn with_message(mut self, change: impl FnOnce(NewMessage) -> Result<NewMessage>) -> Result<Self> {
        let id = self.id.take().map_or_else(|| derived_id(&self.name), Ok)?;
        self.message.message.id = MessageId::new(&id)?;
        self.message.message.original_id = id;
        self.message = change(self.message)?;
        self.id = Some(self.message.message.original_id.clone());
        Ok(self)
    }
}

/// Derives a timer's id from its name and the message being handled. The result is part of the stored format.
///
/// The id must be deterministic. After a database restore, the handler may run again and set the timer a second time.
/// Messages sent when the timer fires derive their ids from the timer's id. With a random id, downstream consumers
/// would not recognize the second set of messages as duplicates.
fn derived_id(name: &str) -> Result<String> {
    let Some((group, cause)) = handled_message() else {
        warn_if_batch_handler(name);
        let text = format!(
            "the timer {name:?} needs an id, because no consumer's handler for one message sets it; call `Timer::id` with \
             a text that differs each time you set this name"
        );
        return Err(Error::new(ErrorKind::InvalidInput, text));
    };
    Ok(format!("{name}@{group}/{cause}"))
}

/// Warns once if a batch handler sets a timer without an id.
///
/// An id can be derived only while a single message is being handled, so the batch fails. The consumer then splits the
/// batch and retries, down to single messages, which succeed. Without this warning, nobody would learn why batching has
/// stopped working.
fn warn_if_batch_handler(timer: &str) {
    static ONCE: Once = Once::new();
    if let Some(group) = handled_batch() {
        ONCE.call_once(|| {
            tracing::warn!(
                code = "batch_timer_without_id",
                %group, timer,
                help = "Give the timer an `.id(..)` to restore batching. Logged once.",
                "a batch handler set a timer without an id, so messages run one at a time; nothing is lost"
            );
        });
    }
}

/// Checks the name of a timer or a schedule.
///
/// # Errors
///
/// Returns the same errors as [`Timer::new`].
pub fn check_timer_name(name: &str) -> Result<()> {
    check_name("name", name, MAX_NAME_BYTES)?;
    if name.trim().is_empty() {
        return Err(Error::invalid("name", name, "it is blank"));
    }
    Ok(())
}

/// The result of [`Inbox::cancel_timer`](crate::Inbox::cancel_timer) and [`Inbox::cancel`](crate::Inbox::cancel). It is
/// final only once your transaction has committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Cancellation {
    /// The message will never run, and no consumer or relay has ever dequeued it.
    Cancelled,
    /// The message's handler will never commit, but the message has already been dequeued. Work outside the transaction
    /// may therefore have happened, or still be in progress:
    ///
    /// - A consumer may have run the application's step, an optional function that runs before the transaction.
    /// - An outbox relay may have published the message.
    Interrupted,
    /// There is nothing to cancel: the message was already processed or cancelled, or never existed. This is also the
    /// result for a message that your own transaction is processing.
    NotFound,
}

impl Cancellation {
    /// Returns the result of a cancellation, given the pending message that it deleted, if any.
    #[doc(hidden)]
    pub fn of(deleted: Option<&PendingMessage>) -> Self {
        match deleted {
            None => Self::NotFound,
            // A step can start without counting an attempt, so also check the fencing token. A message that has ever
            // been dequeued has a nonzero token.
            Some(PendingMessage { state, message, .. })
                if *state == PendingState::Running || message.attempt > 0 || message.token != 0 =>
            {
                Self::Interrupted
            }
            Some(_) => Self::Cancelled,
        }
    }
}
