//! [`IdSource`]: how a broker derives message ids.

mod cloud_events;
mod description;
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

use self::cloud_events::Former;
use self::header::{IdError, header, invalid};
use crate::broker::Fetched;
use crate::broker::aliases::Aliases;
use crate::json_field::Field;
use crate::panics::{Callback, catch_panic};

/// Tells a broker how to derive message ids. A message without a usable id becomes a dead letter whose error explains
/// the problem.
///
/// **A consumer fails to start if its group has read the same subscription with a different id source**, because
/// redelivered messages would get different ids and be processed again. You can add a [fallback](Self::or), switch to
/// [ordered ids](OrderedIds), or [declare the replacement](Self::replacing). The consumer cannot compare two functions,
/// so never change which id a function returns. The check needs the checkpoints table.
#[derive(Clone)]
pub struct IdSource(Method);

/// An [`IdSource`] whose ids [sort by a number](inbox_core::MessageId::ordered), which keeps a large records table
/// fast. Create it with [`IdSource::ordered`] and pass it to the broker's `ids` method.
///
/// A new group can use ordered ids directly. An existing group already has records under unordered ids, so it must
/// switch in two deployments:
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
/// Consumers store this setting in the checkpoints table, and fail to start without that table. A consumer also fails
/// to start if its ids would not match the group's existing records, and logs a warning if it cannot tell.
#[derive(Clone)]
#[must_use = "pass it to the broker's `ids`"]
pub struct OrderedIds {
    source: IdSource,
    order: IdOrder,
    /// Logs a one-time warning if these ids are used without the startup check, which verifies that they match the
    /// group's existing records. The check disarms the warning by completing this `Once`.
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
    Replacing {
        source: Arc<IdSource>,
        former: Arc<IdSource>,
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

    /// Reads the id from a field of a JSON payload. As in [`Route::json_field`](crate::Route::json_field), `field` is a
    /// top-level key, or a JSON Pointer if it begins with `/`.
    ///
    /// **Choose the event's id**, not an order or customer id. Otherwise, later events for that order or customer are
    /// skipped as duplicates.
    ///
    /// A string becomes `MessageId::new(text)`, as with [`from_text_fn`](Self::from_text_fn). An integer of any size is
    /// treated as its decimal text, so `17` and `"17"` are the same id. Anything else counts as a missing id, such as
    /// `null`, `17.0` or a payload that is not JSON.
    ///
    /// ```
    /// use inbox_consumer::IdSource;
    ///
    /// let ids = IdSource::json_field("event_id").or(IdSource::json_field("/data/event_id"));
    /// ```
    pub fn json_field(field: impl Into<String>) -> Self {
        Self(Method::Field(Field::new(field.into())))
    }

    /// Derives the id from a CloudEvent's `source` and `id` attributes, as `MessageId::from_parts([source, id])`.
    ///
    /// In binary mode, the attributes are headers with the prefix `ce_`, `ce-`, `cloudEvents_` or `cloudEvents:`.
    /// Otherwise, the payload must be a single JSON event, in UTF-8 without a byte order mark. If the content type
    /// starts with `application/cloudevents`, a JSON event takes precedence over headers that contradict it.
    ///
    /// The id is derived from the headers as they are, without percent-decoding.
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

    /// Returns `true` if this source uses [`position`](Self::position), directly or as a [fallback](Self::or). A broker
    /// without positions must reject such a source.
    pub const fn is_position(&self) -> bool {
        matches!(
            self.0,
            Method::Position
                | Method::Either { has_position: true, .. }
                | Method::Replacing { has_position: true, .. }
                | Method::Ordered { has_position: true, .. }
        )
    }

    /// Derives the id with a function, for example from the payload. The function must not read the message's own `id`
    /// and `original_id`, which are not set yet. A panic counts as an error.
    ///
    /// Logs and the web UI then show only a UUID. If the producer's id is a string, prefer
    /// [`from_text_fn`](Self::from_text_fn).
    ///
    /// Do not call [`MessageId::ordered`] in the function. Use `from_text_fn` with [`ordered`](Self::ordered) instead,
    /// so that the consumer can check at startup that the ids match the group's existing records. To catch this
    /// mistake, the source warns once if the function returns a UUIDv8, which is the format of ordered ids.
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

    /// Like [`from_fn`](Self::from_fn), but the function returns the id as the producer wrote it. That string becomes
    /// the [`original_id`](Message::original_id), which appears in logs and the web UI.
    ///
    /// The id is `MessageId::new(text)`, so replacing a `from_fn` that calls `MessageId::new` does not change any ids.
    pub fn from_text_fn<E: Into<BoxError>>(
        read: impl Fn(&Message) -> Result<String, E> + Send + Sync + 'static,
    ) -> Self {
        Self(Method::TextFunction(Arc::new(move |message| {
            let text = read(message).map_err(Into::into)?;
            Ok((MessageId::new(&text)?, text))
        })))
    }

    /// Reads the id from `fallback` if this source finds none. Use this if a topic's producers put their ids in
    /// different places. Messages for which this source finds an id are unaffected.
    ///
    /// The fallback applies if the header or field is missing or blank, or if the message is not a CloudEvent. A
    /// malformed id, such as a header with several values or an incomplete CloudEvent, still makes the message a dead
    /// letter. An error from a function source does too, because the function might succeed on redelivery and give the
    /// message a different id. Put function sources last.
    ///
    /// Before you added the fallback, the messages that need it became dead letters, with ids derived from their broker
    /// positions. The same messages now get their real ids. Two checks keep a message from running once under each id:
    ///
    /// - A delivery that uses the fallback is also recorded under its position-based id. A redelivery of an old dead
    ///   letter is therefore skipped.
    /// - An old dead letter that you retry is also recorded under its real id. If the real id already has a record, the
    ///   message may be a duplicate, and runs only if you retry it a second time.
    ///
    /// See "Missing ids" in the guide for the limits of these checks.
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

    /// Declares that this source replaces `former`, so that a consumer starts although its group has used `former`.
    ///
    /// **Unless both sources derive the same ids, a redelivery or duplicate of an earlier message repeats its effect.**
    /// Prefer a [fallback](Self::or). Otherwise, stop all consumers cleanly before you deploy. A consumer with `former`
    /// then no longer starts, unless it declares the opposite replacement.
    ///
    /// The declaration accepts no other change, so it can stay in your code. Call it before [`ordered`](Self::ordered).
    ///
    /// ```
    /// use inbox_consumer::IdSource;
    ///
    /// let ids = IdSource::json_field("event_id").replacing(IdSource::header("Nats-Msg-Id"));
    /// ```
    #[must_use]
    pub fn replacing(self, former: Self) -> Self {
        Self(Method::Replacing {
            has_position: self.is_position(),
            source: Arc::new(self),
            former: Arc::new(former),
        })
    }

    /// Creates a message without an id. A broker implementation fills in the other fields and then calls
    /// [`identify`](Self::identify).
    pub fn unidentified(payload: impl Into<Vec<u8>>) -> Message {
        // Cloning this template does not allocate, whereas `Message::new` formats the id as a string.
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

    /// Sets the message's id and wraps the message as a first delivery. For broker implementations.
    ///
    /// If the message has no usable id, the delivery is marked [invalid](Fetched::invalid), and its id is derived from
    /// [`origin`](Message::origin) and [`published_at`](Message::published_at). No two messages may have the same
    /// values in both of these fields.
    pub fn identify<R>(&self, message: Message, receipt: R) -> Fetched<R> {
        let mut fetched = Fetched::new(message, receipt);
        let message = &mut fetched.message;
        let extracted = self.read(message).unwrap_or_else(|error| {
            fetched.lacks_id = true;
            fetched.invalid = Some(error.into_dead_letter_error(&message.headers));
            with_uuid_text(position(message)).into()
        });
        // If the id came from a fallback source, also record the message under its position-based id. A process without
        // the fallback dead-letters the message under that id.
        //
        // This needs a timestamp. Without one, the position may be reused by another message, or differ between
        // deliveries.
        let has_position = message.published_at.is_some() && !message.origin.is_empty();
        let position = (extracted.is_fallback && has_position).then(|| position(message));
        fetched.aliases = Aliases {
            position: position.filter(|id| *id != extracted.id && Some(*id) != extracted.alternate_id),
            alternate_id: extracted.alternate_id,
            former: [extracted.former.map(|(id, _)| id), extracted.former_ordered],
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
            Method::CloudEvents => {
                let mut extracted = ExtractedId::from(cloud_events::read(message)?);
                match cloud_events::former(message, extracted.id) {
                    Former::Same => {}
                    Former::Other(id, text) => extracted.former = Some((id, text)),
                    Former::Missing => extracted.is_fallback = true,
                }
                Ok(extracted)
            }
            Method::Position if message.published_at.is_none() => {
                let text = "the message has no timestamp, so its position may repeat; read the id from a header";
                Err(IdError::Absent(invalid(text.into())))
            }
            Method::Position => Ok(ExtractedId {
                position_millis: epoch_millis(message),
                ..with_uuid_text(position(message)).into()
            }),
            Method::Replacing { source, .. } => source.read(message),
            Method::Ordered { ids, .. } => ids.read(message),
            Method::Function(derive) | Method::TextFunction(derive) => {
                let failed = |error| invalid("cannot derive the id of the message".into()).with_source(error);
                let derived = catch_panic(Callback::Id, || derive(message)).and_then(|derived| derived.map_err(failed));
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
    /// The id as the producer wrote it.
    text: String,
    is_fallback: bool,
    /// For a position-based id, the message's timestamp in milliseconds since 1970.
    position_millis: Option<u64>,
    /// See [`Aliases::alternate_id`].
    alternate_id: Option<MessageId>,
    is_switching: bool,
    /// The unordered one of the [former ids](Aliases::former), and its text.
    former: Option<(MessageId, String)>,
    former_ordered: Option<MessageId>,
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
            former: None,
            former_ordered: None,
        }
    }
}

fn with_uuid_text(id: MessageId) -> (MessageId, String) {
    (id, id.to_string())
}

fn warn_unchecked_order() {
    tracing::warn!(
        code = "ordered_ids_from_custom_function",
        help = "If the `IdSource::from_fn` function calls `MessageId::ordered`, use `from_text_fn(..).ordered()` \
                instead, which checks for older ids. If the producer made this id, return its text from \
                `from_text_fn`. See docs/src/ordered-ids.md. Logged once.",
        "a custom id function returned a UUIDv8; if it recently changed to time-ordered ids, redelivered messages can \
         run twice"
    );
}

impl fmt::Debug for IdSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IdSource").finish_non_exhaustive()
    }
}

/// Derives an id from the message's broker position. It includes the timestamp because a recreated stream reuses
/// positions.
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
