//! [`Payload`]: decodes a message into the argument of a route's handler.

use std::time::SystemTime;

use inbox_core::reading::{other_format, unmarked};
use inbox_core::{BoxError, Error, Message, TypedMessage};

use crate::engine::options::tombstones::is_tombstone;

/// A type that a [route's](crate::Routes) handler can take as its decoded payload.
///
/// A [`TypedMessage`] needs no such impl; see [`Route::of`](crate::Route::of).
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
    note = "for a `TypedMessage`, replace the subject with `Route::of::<{Self}>()`",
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

/// Marks a [route](super::Route) whose handler can take any [`Payload`].
#[derive(Debug, Clone, Copy)]
pub struct Untyped;

/// Marks the impl of [`Decode`] for a [`TypedMessage`].
#[derive(Debug, Clone, Copy)]
pub struct Typed;

/// A [`Payload`] or a [`TypedMessage`]. `Kind` keeps the two blanket impls from overlapping.
///
/// A typed message is not a `Payload` itself, because its handler would then compile with any subject.
#[diagnostic::on_unimplemented(
    message = "a route cannot decode its payload into `{Self}`",
    note = "take the route's `TypedMessage`, or a `Payload` such as `Json<YourType>`, `String` or `()`"
)]
pub trait Decode<Kind>: Sized + 'static {
    const DECODER: Decoder<Self>;
}

#[diagnostic::do_not_recommend]
impl<P: Payload> Decode<Untyped> for P {
    const DECODER: Decoder<Self> = Decoder {
        decode: P::decode,
        subject: None,
    };
}

#[diagnostic::do_not_recommend]
impl<T: TypedMessage> Decode<Typed> for T {
    const DECODER: Decoder<Self> = Decoder {
        decode: T::decode_payload,
        subject: Some(T::SUBJECT),
    };
}

/// Decodes messages into `P`.
#[derive(Debug)]
pub struct Decoder<P> {
    decode: fn(&Message) -> Result<P, BoxError>,
    /// The subject of `P`, if it is a [`TypedMessage`].
    pub(super) subject: Option<&'static str>,
}

impl<P> Decoder<P> {
    /// Any error is poison, because a retry would decode the same bytes.
    pub(super) fn decode(&self, message: &Message) -> Result<P, BoxError> {
        (self.decode)(message).map_err(|error| Error::poison(error).into())
    }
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
        inbox_core::reading::decode_json(message).map(Self)
    }
}
