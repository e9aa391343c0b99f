//! [`Payload`]: decodes a message into the argument of a route's handler.

use std::time::SystemTime;

use inbox_core::reading::{other_format, unmarked};
use inbox_core::{BoxError, Error, Message};

use crate::engine::options::tombstones::is_tombstone;

/// A type that a [route's](crate::Routes) handler can take as its decoded payload.
///
/// The `json` feature provides `Json<T>`. Adding another format takes a few lines:
///
/// ```
/// use inbox_consumer::Payload;
/// use inbox_core::{BoxError, Message};
/// # mod prost { pub trait Message: Sized { fn decode(bytes: &[u8]) -> std::io::Result<Self>; } }
///
/// struct Protobuf<T>(T);
///
/// impl<T: prost::Message + Send + 'static> Payload for Protobuf<T> {
///     fn decode(message: &Message) -> Result<Self, BoxError> {
///         Ok(Self(T::decode(&message.payload[..])?))
///     }
/// }
/// ```
#[diagnostic::on_unimplemented(
    message = "a route cannot decode its payload into `{Self}`",
    label = "the handler's second argument must be an owned `Payload`",
    note = "for JSON, write `Json(value): Json<YourType>`, derive `serde::Deserialize`, and enable the feature `json`",
    note = "if you have written that, import `inbox::Json`, not `axum::Json` or the `Json` of another crate",
    note = "for a schedule, take the time of its run as `SystemTime`",
    note = "you can also take `String`, `Vec<u8>`, `Message` or `()`, or implement `Payload`"
)]
pub trait Payload: Sized + Send + 'static {
    /// Decodes the payload of a message. This can be called more than once for a message.
    ///
    /// # Errors
    ///
    /// An error makes the message a dead letter immediately, so it should say what is wrong.
    fn decode(message: &Message) -> Result<Self, BoxError>;
}

pub(super) fn decode<P: Payload>(message: &Message) -> Result<P, BoxError> {
    P::decode(message).map_err(|error| Error::poison(error).into())
}

/// Ignores the payload.
impl Payload for () {
    fn decode(_: &Message) -> Result<Self, BoxError> {
        Ok(())
    }
}

/// The [due time](Message::due_at) of a message from a schedule or a timer.
impl Payload for SystemTime {
    fn decode(message: &Message) -> Result<Self, BoxError> {
        Ok(message
            .due_at()
            .ok_or("the message has no due time, because it is not from a schedule or a timer")?)
    }
}

/// The exact bytes.
impl Payload for Vec<u8> {
    fn decode(message: &Message) -> Result<Self, BoxError> {
        Ok(message.payload.clone())
    }
}

/// Requires UTF-8, or UTF-16 with a byte order mark. The mark is not part of the text.
impl Payload for String {
    fn decode(message: &Message) -> Result<Self, BoxError> {
        Self::from_utf8(unmarked(&message.payload).into_owned()).map_err(|error| {
            let problem = other_format(error.as_bytes());
            problem
                .unwrap_or_else(|| format!("the payload is not text: {error}"))
                .into()
        })
    }
}

/// `None` for a [tombstone](Message::is_tombstone). Any other payload must be a valid `P`, even if it is empty.
#[diagnostic::do_not_recommend]
impl<P: Payload> Payload for Option<P> {
    fn decode(message: &Message) -> Result<Self, BoxError> {
        (!is_tombstone(message)).then(|| P::decode(message)).transpose()
    }
}

/// A copy of the whole message.
impl Payload for Message {
    fn decode(message: &Message) -> Result<Self, BoxError> {
        Ok(message.clone())
    }
}

/// A JSON payload, used as `Json(order): Json<Order>`.
///
/// The payload must be UTF-8, or UTF-16 with a byte order mark. If it does not deserialize into `T`, the dead letter's
/// error names the offending field.
///
/// [`NewMessage::json`](inbox_core::NewMessage::json) writes such payloads.
#[cfg(feature = "json")]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Json<T>(pub T);

#[cfg(feature = "json")]
#[diagnostic::do_not_recommend]
impl<T: serde::de::DeserializeOwned + Send + 'static> Payload for Json<T> {
    fn decode(message: &Message) -> Result<Self, BoxError> {
        if is_tombstone(message) {
            let problem = "the message is a tombstone, which has no payload; to accept it, take `Option<Json<T>>`";
            return Err(problem.into());
        }
        let json = unmarked(&message.payload);
        // Tracking the field path slows down parsing, so we only parse with `serde_path_to_error` after a failure.
        serde_json::from_slice(&json).map(Self).map_err(|error| {
            let traced_result =
                serde_path_to_error::deserialize::<_, T>(&mut serde_json::Deserializer::from_slice(&json));
            let field = traced_result.err().and_then(|traced| field_at(traced.path()));
            explain(message, &json, &error, field.as_deref()).into()
        })
    }
}

/// Builds the error text for a JSON payload that failed to deserialize. `field` is the path at which the parser
/// stopped.
#[cfg(feature = "json")]
fn explain(message: &Message, json: &[u8], error: &serde_json::Error, field: Option<&str>) -> String {
    use inbox_core::reading::{CloudEvent, json_problem, outline_of_json};

    let problem = json_problem(json, error, field);
    if CloudEvent::is_structured(message) {
        return format!(
            "{problem}; the payload is the envelope of a CloudEvent, and only `Route::cloud_event` with its type gets the data"
        );
    }
    // If the payload's top level has the wrong shape, also describe that level: its field names, or the array's length.
    // An array needs its own check. Serde tries to read a struct from an array, so it blames an element instead of the
    // top level.
    let may_be_envelope = field.is_none() || json.trim_ascii_start().starts_with(b"[");
    match outline_of_json(json) {
        Some(outline) if may_be_envelope => format!("{problem}; {outline}"),
        _ => problem,
    }
}

/// Returns the path of the field that failed to deserialize, or `None` if the error is at the top level.
#[cfg(feature = "json")]
fn field_at(path: &serde_path_to_error::Path) -> Option<String> {
    let text = path.to_string();
    match path.iter().next_back()? {
        // The parser failed where it expected a field name, so report the enclosing object.
        serde_path_to_error::Segment::Unknown => text.strip_suffix(".?").map(Into::into),
        _ => Some(text),
    }
}
