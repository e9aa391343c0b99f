//! Converts lapin errors to inbox errors.

use std::error::Error as _;
use std::io;
use std::time::Duration;

use inbox_core::{Error, ErrorKind, Result};
use lapin::types::{ShortString, is_sendable_short_string};
use tokio::time::timeout;

// AMQP reply codes.
const ACCESS_REFUSED: u16 = 403;
pub(crate) const NOT_FOUND: u16 = 404;
pub(crate) const RESOURCE_LOCKED: u16 = 405;
pub(crate) const PRECONDITION_FAILED: u16 = 406;
const NOT_ALLOWED: u16 = 530;

/// The timeout for a short sequence of requests, such as declaring a queue or subscribing.
const REPLY_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn reply_code(error: &lapin::Error) -> Option<u16> {
    match error.kind() {
        lapin::ErrorKind::ProtocolError(error) => Some(error.get_id()),
        _ => None,
    }
}

/// Converts a lapin error to an inbox error with the message "cannot {action}", followed by advice on fixing it.
pub(crate) fn cannot(action: &str, error: lapin::Error) -> Error {
    let (kind, advice) = match (reply_code(&error), error.kind()) {
        (Some(ACCESS_REFUSED), _) => (ErrorKind::Denied, "check the user's password and permissions"),
        (Some(NOT_FOUND), _) => (ErrorKind::Broker, "create what is missing, or start its node"),
        (Some(PRECONDITION_FAILED), _) => (ErrorKind::InvalidInput, "RabbitMQ refuses it"),
        (Some(NOT_ALLOWED), _) => (
            ErrorKind::Denied,
            "check that the virtual host exists, that the user has permissions in it, and the connection limits",
        ),
        (_, lapin::ErrorKind::IOError(cause)) if cause.kind() == io::ErrorKind::Unsupported => (
            ErrorKind::InvalidInput,
            "enable the feature `rabbitmq-tls` (in inbox-rabbitmq: `tls`)",
        ),
        (_, lapin::ErrorKind::IOError(cause)) if cause.kind() == io::ErrorKind::InvalidData => {
            (ErrorKind::Unavailable, "check the certificates")
        }
        _ => (ErrorKind::Unavailable, "RabbitMQ is unavailable"),
    };
    Error::new(kind, format!("cannot {action}; {advice}")).with_source(error)
}

/// Reclassifies an error from subscribing to a queue that may well exist, for example because we declared it before.
///
/// [`ErrorKind::Broker`] stops a running consumer, whereas the consumer retries other errors. We therefore return
/// `Broker` only for `PRECONDITION_FAILED`, which means, for example, that the queue now has different arguments.
pub(crate) fn subscribe_error(error: Error) -> Error {
    let cause = error.source().and_then(|source| source.downcast_ref());
    match cause.and_then(reply_code) {
        // The queue may still exist: RabbitMQ also returns `NOT_FOUND` for a classic queue whose node is restarting.
        Some(NOT_FOUND) => unavailable("the queue is unavailable").with_source(error),
        Some(PRECONDITION_FAILED) => Error::new(ErrorKind::Broker, "the queue is unsuitable").with_source(error),
        _ => error,
    }
}

pub(crate) fn unavailable(text: impl Into<String>) -> Error {
    Error::new(ErrorKind::Unavailable, text.into())
}

pub(crate) fn timed_out() -> Error {
    unavailable("RabbitMQ did not answer in time")
}

pub(crate) async fn with_timeout<T>(requests: impl Future<Output = Result<T>>) -> Result<T> {
    timeout(REPLY_TIMEOUT, requests)
        .await
        .unwrap_or_else(|_| Err(timed_out()))
}

/// Converts `text` to an AMQP short string, or returns an error. lapin's own conversion panics if the text is too long.
pub(crate) fn short_string(what: &str, text: &str) -> Result<ShortString> {
    if is_sendable_short_string(text) {
        return Ok(text.into());
    }
    let text = format!("{what} is not valid in AMQP; use at most 255 bytes, without NUL");
    Err(Error::new(ErrorKind::InvalidInput, text))
}
