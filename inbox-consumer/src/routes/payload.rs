//! [`Payload`]: what the handler of a route gets of a message.

use inbox_core::{BoxError, Error, Message};

/// A decoded payload, as the handler of a [route](crate::Routes) takes it.
///
/// With the feature `json`, there is `Json<T>`. Another format takes a few lines:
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
    note = "you can also take `String`, `Vec<u8>`, `Message` or `()`, or implement `Payload`"
)]
pub trait Payload: Sized + Send + 'static {
    /// Decodes the payload of a message. This can be called more than once for a message.
    ///
    /// # Errors
    ///
    /// After an error, the message becomes a dead letter at once. The error should name what is wrong.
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

impl Payload for Vec<u8> {
    fn decode(message: &Message) -> Result<Self, BoxError> {
        Ok(message.payload.clone())
    }
}

/// Requires UTF-8.
impl Payload for String {
    fn decode(message: &Message) -> Result<Self, BoxError> {
        Self::from_utf8(message.payload.clone()).map_err(|error| format!("the payload is not text: {error}").into())
    }
}

/// A copy of the whole message.
impl Payload for Message {
    fn decode(message: &Message) -> Result<Self, BoxError> {
        Ok(message.clone())
    }
}

/// A payload in JSON. Take it as `Json(order): Json<Order>`. If it does not fit `T`, the dead letter's error names the field.
///
/// [`NewMessage::json`](inbox_core::NewMessage::json) writes such payloads.
#[cfg(feature = "json")]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Json<T>(pub T);

#[cfg(feature = "json")]
#[diagnostic::do_not_recommend]
impl<T: serde::de::DeserializeOwned + Send + 'static> Payload for Json<T> {
    fn decode(message: &Message) -> Result<Self, BoxError> {
        // Following the path is slower, so only a payload that has failed is read in that way.
        serde_json::from_slice(&message.payload).map(Self).map_err(|error| {
            let again =
                serde_path_to_error::deserialize::<_, T>(&mut serde_json::Deserializer::from_slice(&message.payload));
            match again.err().filter(|traced| traced.path().iter().next().is_some()) {
                Some(traced) => format!("the field `{}` of its JSON is invalid: {error}", traced.path()).into(),
                None => format!("its JSON is invalid: {error}").into(),
            }
        })
    }
}
