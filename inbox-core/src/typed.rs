//! [`TypedMessage`] and [`HasResult`]: types that name their subject, their encoding and their result once.

use std::any::type_name;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::{BoxError, Error, ErrorKind, Result};
use crate::inbox::Inbox;
use crate::message::Message;
use crate::reading::decode_json;
use crate::status::MessageStatus;
use crate::store::Transactions;
use crate::store::types::NewMessage;
use crate::timers::Timer;

/// A job or an event whose type names its subject, so that its sender and its handler cannot disagree.
///
/// ```
/// use inbox_core::{NewMessage, TypedMessage};
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct SendInvoice { order: i64 }
///
/// impl TypedMessage for SendInvoice {
///     const SUBJECT: &str = "invoices.send";
/// }
///
/// let job = NewMessage::job(&SendInvoice { order: 17 })?;
/// assert_eq!(job.message.subject, "invoices.send");
/// assert_eq!(job.message.to_typed::<SendInvoice>()?.order, 17);
/// # Ok::<_, inbox_core::Error>(())
/// ```
///
/// | to | use |
/// | --- | --- |
/// | create a job with a generated id | [`NewMessage::job`] |
/// | create an outbox event, or a job with your own id | [`NewMessage::typed`] |
/// | fill in an outbox's follow-up | [`NewMessage::with_typed`] |
/// | create a timer or a run request | [`Timer::typed`] |
/// | handle it | `Route::of` |
/// | read it from a stored or published message | [`Message::to_typed`] |
/// | give it a result | [`HasResult`] |
///
/// Stored messages outlive a deployment, so keep the subject, and give each new field a `#[serde(default)]`.
///
/// The payload is JSON. With the `json` feature, the error for an invalid payload names its field. For another format,
/// replace [`CONTENT_TYPE`](Self::CONTENT_TYPE) and both methods.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a typed message",
    label = "this type has no subject",
    note = "derive `Serialize` and `Deserialize`, and write `impl TypedMessage for {Self} {{ const SUBJECT: &str = \"..\"; }}`"
)]
pub trait TypedMessage: Serialize + DeserializeOwned + Send + 'static {
    /// The subject, topic or routing key. It is never a pattern, and no other type of a consumer may have it.
    const SUBJECT: &'static str;

    /// The value of the `Content-Type` header.
    const CONTENT_TYPE: &'static str = "application/json";

    /// Returns the payload for this value.
    ///
    /// # Errors
    ///
    /// An error prevents the message from being created.
    fn encode_payload(&self) -> Result<Vec<u8>, BoxError> {
        Ok(serde_json::to_vec(self)?)
    }

    /// Reads a value from the payload of `message`. This can be called more than once for a message.
    ///
    /// # Errors
    ///
    /// An error makes the message a dead letter immediately, so it should say what is wrong.
    fn decode_payload(message: &Message) -> Result<Self, BoxError> {
        decode_json(message)
    }
}

/// A job whose handler stores a result with [`Inbox::write_result`], for [`MessageStatus::result`] to return.
///
/// The result is stored as JSON, in the job's record, and is purged with it.
///
/// ```
/// use inbox_core::{HasResult, TypedMessage};
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct CountOrders { customer: i64 }
///
/// impl TypedMessage for CountOrders {
///     const SUBJECT: &str = "orders.count";
/// }
///
/// impl HasResult for CountOrders {
///     type Result = u64;
/// }
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a job with a result",
    note = "name the job's type here, not the result's",
    note = "give a job a result with `impl HasResult for YourJob {{ type Result = YourResult; }}`"
)]
pub trait HasResult: TypedMessage {
    /// What the job's handler stores.
    type Result: Serialize + DeserializeOwned;
}

impl NewMessage {
    /// Creates a job with a generated [id](Self::id), a UUIDv7.
    ///
    /// **Each call creates another job**, also in a request that a client repeats. If the job has a natural id, use
    /// [`typed`](Self::typed), which makes the repeat a duplicate. To reschedule the job, [cancel](Inbox::cancel) it
    /// and enqueue a new one.
    ///
    /// An outbox rejects the message, because receivers could not recognize an event that is sent again under another
    /// id. For the same reason, a handler that runs again after a database restore gives its jobs new ids. If their
    /// steps or events must be deduplicated elsewhere, build each id from the id of the handler's message.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if `value` cannot be encoded.
    pub fn job<T: TypedMessage>(value: &T) -> Result<Self> {
        Self::with_generated_id().with_typed(value)
    }

    /// Creates a message with your own id, and the subject and payload of `value`.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if `id` is blank or the nil UUID, or if `value` cannot be encoded.
    pub fn typed<T: TypedMessage>(id: impl AsRef<str>, value: &T) -> Result<Self> {
        Self::new(id, [])?.with_typed(value)
    }

    /// Replaces the subject, the payload and the `Content-Type` header with those of `value`.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if `value` cannot be encoded.
    pub fn with_typed<T: TypedMessage>(self, value: &T) -> Result<Self> {
        let payload = (value.encode_payload()).map_err(|error| failed("encode", type_name::<T>(), error))?;
        Ok(self.subject(T::SUBJECT).with_content(T::CONTENT_TYPE, payload))
    }
}

impl Timer {
    /// Creates a timer whose message has the subject and payload of `value`.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`new`](Self::new) and [`NewMessage::with_typed`].
    pub fn typed<T: TypedMessage>(name: impl Into<String>, value: &T) -> Result<Self> {
        let mut timer = Self::new(name, [])?;
        timer.message = timer.message.with_typed(value)?;
        Ok(timer)
    }
}

impl Message {
    /// Decodes a message of the type `T`, such as a dead letter, or an event that a test has published.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if the message has another subject, or if its payload is not a valid `T`.
    pub fn to_typed<T: TypedMessage>(&self) -> Result<T> {
        self.require_subject(T::SUBJECT, type_name::<T>())?;
        T::decode_payload(self).map_err(|error| failed("decode", type_name::<T>(), error))
    }

    fn require_subject(&self, subject: &str, type_name: &str) -> Result<()> {
        if self.subject == subject {
            return Ok(());
        }
        let why = format!(
            "it has the subject {:?}, but `{type_name}` has {subject:?}; name the message's own type",
            self.subject
        );
        Err(Error::invalid("message", &self.original_id, why))
    }
}

/// # For applications: results of jobs
impl<S: Transactions> Inbox<S> {
    /// Stores the result of `job` in the transaction of its handler or failure handler. Once `tx` has committed,
    /// [`status`](Self::status) has the [result](MessageStatus::result).
    ///
    /// Call this on an inbox of the job's own group. The result is the job's [answer](Self::write_answer), so it can
    /// have up to 1 MiB, and a second call replaces it.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if `job` does not have the subject of `T`, or if `result` cannot be
    /// serialized as JSON. Also returns the errors of [`write_answer`](Self::write_answer).
    pub async fn write_result<T: HasResult>(&self, tx: &mut S::Tx, job: &Message, result: &T::Result) -> Result<()> {
        job.require_subject(T::SUBJECT, type_name::<T>())?;
        let json = serde_json::to_vec(result).map_err(|error| failed("encode", type_name::<T::Result>(), error))?;
        self.write_answer(tx, job.id, &json).await
    }
}

impl MessageStatus {
    /// Returns the [result](Inbox::write_result) of a job of the type `T`. Returns `None` if the job has not ended, or
    /// has ended without a result, as a canceled job does.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if the stored result is not a valid `T::Result`. A record has no subject, so
    /// the result of another type of job is an error only if its JSON does not fit.
    pub fn result<T: HasResult>(&self) -> Result<Option<T::Result>> {
        let Self::Ended { answer: Some(json), .. } = self else {
            return Ok(None);
        };
        let result = serde_json::from_slice(json);
        (result.map(Some)).map_err(|error| failed("decode", type_name::<T::Result>(), error))
    }
}

fn failed(action: &str, type_name: &str, cause: impl Into<BoxError>) -> Error {
    let text = format!("cannot {action} a value of the type `{type_name}`; check the type and its serde attributes");
    Error::new(ErrorKind::InvalidInput, text).with_source(cause.into())
}
