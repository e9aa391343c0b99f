//! [`IdSource`]: where a broker finds the id of a message.

mod cloud_events;
mod field;
mod header;
mod ordered;
mod stored;

use std::fmt;
use std::sync::{Arc, LazyLock, Once};
use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::ordered::IdOrder;
use inbox_core::uuid::Uuid;
use inbox_core::{BoxError, Message, MessageId, Result};

use self::header::{IdError, header, invalid};
use crate::broker::Fetched;
use crate::broker::aliases::Aliases;
use crate::json_field::Field;
use crate::panics::catch_panic;

/// Says where a broker finds the id of a message. A message without a usable id becomes a dead letter that says why.
///
/// **Do not change the source of a group that has records.** Redelivered messages would get other ids, and be processed
/// again. You can only add a [fallback](Self::or), or switch to [ordered ids](OrderedIds).
#[derive(Clone)]
pub struct IdSource(Method);

/// An [`IdSource`] whose ids [sort by a number](inbox_core::MessageId::ordered), so that a large table of records stays fast.
/// Create it with [`IdSource::ordered`], and pass it to the broker's `ids`.
///
/// A new group can use it as it is. A group that has run before needs two deployments:
///
/// ```
/// use inbox_consumer::{IdSource, MemoryBroker};
///
/// /// A time after the first deployment, in milliseconds since 1970.
/// const FIRST: u64 = 1_830_000_000_000;
/// let today = MemoryBroker::new().ids(IdSource::position().ordered().switching_at(FIRST));
///
/// /// A time after the second one.
/// const END: u64 = 1_831_000_000_000;
/// let one_retention_later = MemoryBroker::new().ids(IdSource::position().ordered().switched_during(FIRST..END));
/// ```
///
/// The group's consumers note their setting in the table of checkpoints, and do not start without it. One that would not
/// recognize the group's records refuses to start. If it cannot tell, it warns.
#[derive(Clone)]
#[must_use = "pass it to the broker's `ids`"]
pub struct OrderedIds {
    source: IdSource,
    order: IdOrder,
    /// Completed by the start of a consumer, or else by a warning.
    guard: Arc<Once>,
}

#[derive(Clone)]
enum Method {
    Header(String),
    Field(Field),
    CloudEvents,
    Position,
    Function(Arc<Derive>),
    TextFunction(Arc<Derive>),
    Either {
        sources: Arc<[IdSource; 2]>,
        has_position: bool,
    },
    Ordered {
        ids: Arc<OrderedIds>,
        has_position: bool,
    },
}

type Derive = dyn Fn(&Message) -> Result<(MessageId, String), BoxError> + Send + Sync;

impl IdSource {
    /// Reads the id from a header. The name is not case-sensitive. If the header occurs several times, all values must
    /// be the same.
    pub fn header(name: impl Into<String>) -> Self {
        Self(Method::Header(name.into()))
    }

    /// Reads the id from a field of a JSON payload. As in [`Route::json_field`](crate::Route::json_field), `field` is a name
    /// in the outermost object, or a JSON Pointer if it begins with `/`. **Choose the id of the event**, not that of an order or
    /// a customer, whose later events would be skipped.
    ///
    /// A text gives `MessageId::new(text)`, as with [`from_text_fn`](Self::from_text_fn). An integer of any size counts as its
    /// text, so `17` and `"17"` are one id. Anything else is a missing id, such as `null`, `17.0` or a payload that is not JSON.
    ///
    /// ```
    /// use inbox_consumer::IdSource;
    ///
    /// let ids = IdSource::json_field("event_id").or(IdSource::json_field("/data/event_id"));
    /// ```
    pub fn json_field(field: impl Into<String>) -> Self {
        Self(Method::Field(Field::new(field.into())))
    }

    /// Reads the attributes `source` and `id` of a CloudEvent. The id is `MessageId::from_parts([source, id])`.
    ///
    /// In binary mode, they are headers with the prefix `ce_`, `ce-`, `cloudEvents_` or `cloudEvents:`. Otherwise, the
    /// payload must be one event in JSON, in UTF-8 without a byte order mark.
    pub const fn cloud_events() -> Self {
        Self(Method::CloudEvents)
    }

    /// Derives the id from the message's [position](Message::origin) and [time](Message::published_at) at the broker.
    ///
    /// This detects redeliveries, but **not a message that the producer publishes twice**. Use it only if the producer
    /// sets no id. RabbitMQ has no positions.
    pub const fn position() -> Self {
        Self(Method::Position)
    }

    /// Returns `true` for [`position`](Self::position), also as a [fallback](Self::or). A broker without positions must refuse
    /// it.
    pub const fn is_position(&self) -> bool {
        matches!(
            self.0,
            Method::Position | Method::Either { has_position: true, .. } | Method::Ordered { has_position: true, .. }
        )
    }

    /// Derives the id with a function, for example from the payload. The function must not read the message's own `id`
    /// and `original_id`, which are not set yet. A panic counts as an error.
    ///
    /// Logs and the page then show only a UUID. If the producer's id is a text, prefer [`from_text_fn`](Self::from_text_fn).
    ///
    /// For ordered ids, use that with [`ordered`](Self::ordered). If this function returns a UUIDv8, as
    /// [`MessageId::ordered`] does, the source warns once, because no start can check it against the group's records.
    pub fn from_fn<E: Into<BoxError>>(read: impl Fn(&Message) -> Result<MessageId, E> + Send + Sync + 'static) -> Self {
        let warning = Once::new();
        Self(Method::Function(Arc::new(move |message| {
            let id = read(message).map_err(Into::into)?;
            if id.as_uuid().get_version_num() == 8 {
                warning.call_once(warn_unchecked_order);
            }
            Ok(with_uuid_text(id))
        })))
    }

    /// Like [`from_fn`](Self::from_fn), with a function that returns the id as the producer wrote it. This text becomes the
    /// [`original_id`](Message::original_id), which logs and the page show.
    ///
    /// The id is `MessageId::new(text)`. So this can replace a `from_fn` that calls that function, and the ids stay the same.
    pub fn from_text_fn<E: Into<BoxError>>(
        read: impl Fn(&Message) -> Result<String, E> + Send + Sync + 'static,
    ) -> Self {
        Self(Method::TextFunction(Arc::new(move |message| {
            let text = read(message).map_err(Into::into)?;
            Ok((MessageId::new(&text)?, text))
        })))
    }

    /// Reads the id from `fallback` if this source finds none. Use it if the producers of a topic put their ids in different
    /// places. Messages for which this source finds an id keep it.
    ///
    /// A source finds none if its header or field is missing or blank, or if the message is no CloudEvent. A malformed id still
    /// makes a dead letter, such as a header with several values or an incomplete CloudEvent. So does the error of a function,
    /// because it may work for the next delivery, which would then get another id. Put a function last.
    ///
    /// Before you added the fallback, its messages became dead letters with an id from their position. So the consumer also
    /// records that id, and skips a redelivery of such a dead letter. A retry of the dead letter also records the id
    /// from the fallback. If that has a record already, the message may be a copy, and runs only after a further retry.
    /// "Missing ids" in the guide has the limits of this check.
    ///
    /// ```
    /// use inbox_consumer::IdSource;
    ///
    /// let ids = IdSource::cloud_events().or(IdSource::header("Event-Id"));
    /// ```
    #[must_use]
    pub fn or(self, fallback: Self) -> Self {
        Self(Method::Either {
            has_position: self.is_position() || fallback.is_position(),
            sources: Arc::new([self, fallback]),
        })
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
        let extracted = self.read(message).unwrap_or_else(|error| {
            fetched.invalid = Some(error.into_dead_letter_error(&message.headers));
            with_uuid_text(position(message)).into()
        });
        // Without a time, a position may repeat, or differ in each delivery.
        let has_position = message.published_at.is_some() && !message.origin.is_empty();
        let position = (extracted.is_fallback && has_position).then(|| position(message));
        fetched.aliases = Aliases {
            position: position.filter(|id| *id != extracted.id && Some(*id) != extracted.alternate_id),
            alternate_id: extracted.alternate_id,
        };
        fetched.is_switching = extracted.is_switching;
        message.id = extracted.id;
        message.original_id = extracted.text;
        fetched
    }

    fn read(&self, message: &Message) -> Result<ExtractedId, IdError> {
        match &self.0 {
            Method::Header(name) => {
                let value = header(&message.headers, name)?;
                let id = MessageId::from_bytes(value).map_err(IdError::Absent)?;
                Ok((id, String::from_utf8_lossy(value).into_owned()).into())
            }
            Method::Field(field) => field::read(field, &message.payload).map(ExtractedId::from),
            Method::CloudEvents => cloud_events::read(message).map(ExtractedId::from),
            Method::Position if message.published_at.is_none() => {
                let text = "the message has no timestamp, so its position may repeat; read the id from a header";
                Err(IdError::Absent(invalid(text.into())))
            }
            Method::Position => Ok(ExtractedId {
                position_millis: epoch_millis(message),
                ..with_uuid_text(position(message)).into()
            }),
            Method::Ordered { ids, .. } => ids.read(message),
            Method::Function(derive) | Method::TextFunction(derive) => {
                let failed = |error| invalid("cannot derive the id of the message".into()).with_source(error);
                let derived = catch_panic(|| derive(message)).and_then(|derived| derived.map_err(failed));
                derived.map(ExtractedId::from).map_err(IdError::Malformed)
            }
            Method::Either { sources, .. } => {
                let first = match sources[0].read(message) {
                    Err(IdError::Absent(error)) => error,
                    read => return read,
                };
                match sources[1].read(message) {
                    Ok(extracted) => Ok(ExtractedId {
                        is_fallback: true,
                        ..extracted
                    }),
                    Err(IdError::Absent(second)) => Err(IdError::Absent(invalid(format!(
                        "{}; or: {}",
                        first.details(),
                        second.details()
                    )))),
                    malformed => malformed,
                }
            }
        }
    }
}

struct ExtractedId {
    id: MessageId,
    /// As the producer wrote it.
    text: String,
    is_fallback: bool,
    /// The time that is part of an id by position.
    position_millis: Option<u64>,
    /// See [`Aliases::alternate_id`].
    alternate_id: Option<MessageId>,
    is_switching: bool,
}

impl From<(MessageId, String)> for ExtractedId {
    fn from((id, text): (MessageId, String)) -> Self {
        Self {
            id,
            text,
            is_fallback: false,
            position_millis: None,
            alternate_id: None,
            is_switching: false,
        }
    }
}

fn with_uuid_text(id: MessageId) -> (MessageId, String) {
    (id, id.to_string())
}

fn warn_unchecked_order() {
    tracing::warn!(
        "the function of `from_fn` returns a UUIDv8. If it calls `MessageId::ordered`, messages that the group has recorded \
         under unordered ids are processed again; use `from_text_fn(..).ordered()` instead. If the producer has made this id, \
         return its text from `from_text_fn`"
    );
}

impl fmt::Debug for IdSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IdSource").finish_non_exhaustive()
    }
}

/// The id includes the time, because a stream that is created again repeats its positions.
fn position(message: &Message) -> MessageId {
    let nanos = since_epoch(message).as_nanos().to_string();
    let id = MessageId::from_parts([&message.origin, &nanos]).or_else(|_| MessageId::new(&nanos));
    id.unwrap_or_else(|_| unreachable!("a number is not blank"))
}

/// Returns the message's time in milliseconds since 1970.
fn epoch_millis(message: &Message) -> Option<u64> {
    u64::try_from(since_epoch(message).as_millis()).ok()
}

fn since_epoch(message: &Message) -> Duration {
    let published = message.published_at.unwrap_or(SystemTime::UNIX_EPOCH);
    published.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}
