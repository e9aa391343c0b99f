//! [`IdSource`]: where a broker finds the id of a message.

mod cloud_events;
mod header;

use std::fmt;
use std::sync::{Arc, LazyLock};
use std::time::SystemTime;

use inbox_core::uuid::Uuid;
use inbox_core::{BoxError, Message, MessageId, Result};

use self::header::{header, invalid};
use crate::broker::Fetched;
use crate::handler::guard::without_panic;

/// Says where a broker finds the id of a message. A message without a usable id becomes a dead letter that says why.
///
/// **Do not change the source of a group that has records.** Redelivered messages would get other ids, and be processed
/// again.
#[derive(Clone)]
pub struct IdSource(Place);

#[derive(Clone)]
enum Place {
    Header(String),
    CloudEvents,
    Position,
    Function(Arc<Derive>),
}

type Derive = dyn Fn(&Message) -> Result<MessageId, BoxError> + Send + Sync;

impl IdSource {
    /// Reads the id from a header. The name is not case-sensitive. If the header occurs several times, all values must
    /// be the same.
    pub fn header(name: impl Into<String>) -> Self {
        Self(Place::Header(name.into()))
    }

    /// Reads the attributes `source` and `id` of a CloudEvent. The id is `MessageId::from_parts([source, id])`.
    ///
    /// In binary mode, they are headers with the prefix `ce_`, `ce-`, `cloudEvents_` or `cloudEvents:`. Otherwise, the
    /// payload must be one event in JSON.
    pub const fn cloud_events() -> Self {
        Self(Place::CloudEvents)
    }

    /// Derives the id from the message's [position](Message::origin) and [time](Message::published_at) at the broker.
    ///
    /// This detects redeliveries, but **not a message that the producer publishes twice**. Use it only if the producer
    /// sets no id. RabbitMQ has no positions.
    pub const fn position() -> Self {
        Self(Place::Position)
    }

    /// Returns `true` for [`position`](Self::position), which a broker without positions must refuse.
    pub const fn is_position(&self) -> bool {
        matches!(self.0, Place::Position)
    }

    /// Derives the id with a function, for example from the payload. The function must not read the message's own `id`
    /// and `original_id`, which are not set yet. A panic counts as an error.
    pub fn from_fn<E: Into<BoxError>>(read: impl Fn(&Message) -> Result<MessageId, E> + Send + Sync + 'static) -> Self {
        Self(Place::Function(Arc::new(move |message| {
            read(message).map_err(Into::into)
        })))
    }

    /// Creates a message without an id. For brokers, which set its other fields and then call
    /// [`identify`](Self::identify).
    pub fn unidentified(payload: impl Into<Vec<u8>>) -> Message {
        // A clone of this allocates nothing, whereas `Message::new` formats the id.
        static EMPTY: LazyLock<Message> = LazyLock::new(|| {
            let id = MessageId::from_uuid(Uuid::max()).unwrap_or_else(|_| unreachable!("only zero is invalid"));
            let mut message = Message::new(id, []);
            message.original_id.clear();
            message
        });
        let mut message = EMPTY.clone();
        message.payload = payload.into();
        message
    }

    /// Sets the id of a message, and returns its first delivery. For brokers.
    ///
    /// Without a usable id, the delivery is [invalid](Fetched::invalid), and gets an id from its
    /// [`origin`](Message::origin) and [`published_at`](Message::published_at). Together, these must be unique.
    pub fn identify<R>(&self, message: Message, receipt: R) -> Fetched<R> {
        let mut fetched = Fetched::new(message, receipt);
        let message = &mut fetched.message;
        (message.id, message.original_id) = self.read(message).unwrap_or_else(|error| {
            fetched.invalid = Some(error);
            let id = position(message);
            (id, id.to_string())
        });
        fetched
    }

    /// Returns the id, and its text as the producer wrote it.
    fn read(&self, message: &Message) -> Result<(MessageId, String)> {
        let id = match &self.0 {
            Place::Header(name) => {
                let value = header(&message.headers, name)?;
                return Ok(match std::str::from_utf8(value) {
                    Ok(text) => (MessageId::new(text)?, text.to_owned()),
                    Err(_) => (MessageId::from_bytes(value)?, String::from_utf8_lossy(value).into()),
                });
            }
            Place::CloudEvents => return cloud_events::read(message),
            Place::Position if message.published_at.is_none() => {
                let text = "the message has no timestamp, so its position may repeat; read the id from a header";
                return Err(invalid(text.into()));
            }
            Place::Position => position(message),
            Place::Function(derive) => without_panic(|| derive(message))?
                .map_err(|error| invalid("cannot derive the id of the message".into()).with_source(error))?,
        };
        Ok((id, id.to_string()))
    }
}

impl fmt::Debug for IdSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IdSource").finish_non_exhaustive()
    }
}

/// The id includes the time, because a stream that is created again repeats its positions.
fn position(message: &Message) -> MessageId {
    let published = message
        .published_at
        .and_then(|at| at.duration_since(SystemTime::UNIX_EPOCH).ok());
    let nanos = published.unwrap_or_default().as_nanos().to_string();
    let id = MessageId::from_parts([&message.origin, &nanos]).or_else(|_| MessageId::new(&nanos));
    id.unwrap_or_else(|_| unreachable!("a number is not blank"))
}
