//! [`IdSource`]: where a broker finds the id of a message.

use std::fmt;
use std::sync::{Arc, LazyLock};
use std::time::SystemTime;

use inbox_core::uuid::Uuid;
use inbox_core::{BoxError, Error, ErrorKind, Headers, Message, MessageId, Result};

use crate::broker::Fetched;
use crate::handler::guard::without_panic;

/// Says where a broker finds the id of a message. A message without a usable id becomes a dead letter that says why.
///
/// **Do not change the source of a group that has records.** Redelivered messages would get other ids, and be processed
/// again.
#[derive(Clone)]
pub struct IdSource(Arc<Read>);

/// Returns the id, and its text as the producer wrote it.
type Read = dyn Fn(&Message) -> Result<(MessageId, String)> + Send + Sync;

impl IdSource {
    /// Reads the id from a header. The name is not case-sensitive. If the header occurs several times, all values must
    /// be the same.
    pub fn header(name: impl Into<String>) -> Self {
        let name = name.into();
        Self(Arc::new(move |message| {
            let value = header(&message.headers, &name)?;
            Ok((
                MessageId::from_bytes(value)?,
                String::from_utf8_lossy(value).into_owned(),
            ))
        }))
    }

    /// Derives the id with a function, for example from the payload. The function must not read the message's own `id`
    /// and `original_id`, which are not set yet. A panic counts as an error.
    pub fn from_fn<E: Into<BoxError>>(read: impl Fn(&Message) -> Result<MessageId, E> + Send + Sync + 'static) -> Self {
        Self(Arc::new(move |message| {
            let id = without_panic(|| read(message))?
                .map_err(|error| invalid("cannot derive the id of the message".into()).with_source(error))?;
            Ok((id, id.to_string()))
        }))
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
        (message.id, message.original_id) = self.0(message).unwrap_or_else(|error| {
            fetched.invalid = Some(error);
            let id = position(message);
            (id, id.to_string())
        });
        fetched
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

fn header<'h>(headers: &'h Headers, name: &str) -> Result<&'h [u8]> {
    let mut values = headers
        .iter()
        .filter(|(other, _)| other.eq_ignore_ascii_case(name))
        .map(|(_, value)| value);
    let Some(value) = values.next() else {
        return Err(invalid(format!(
            "the message has no header {name}; configure the producer to set it to a unique id"
        )));
    };
    if values.any(|other| other != value) {
        return Err(invalid(format!(
            "the message has several headers {name} with different values; configure the producer to set only one"
        )));
    }
    Ok(value)
}

fn invalid(text: String) -> Error {
    Error::new(ErrorKind::InvalidInput, text)
}
