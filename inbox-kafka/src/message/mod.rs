//! Conversion between inbox messages and Kafka records.

pub(crate) mod block;

use inbox_core::{Error, ErrorKind, Message, Result};
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::FutureRecord;

/// The header that carries the message id. The publisher sets it, and the consumer reads it by default. Debezium's
/// outbox uses the same header.
pub const ID_HEADER: &str = "id";

/// Converts an inbox message to a Kafka producer record.
pub(crate) fn outgoing(message: &Message) -> Result<FutureRecord<'_, [u8], [u8]>> {
    check_topic(&message.subject)?;
    let headers = message
        .headers
        .iter()
        .filter(|(name, _)| !is_reserved(name) && !name.eq_ignore_ascii_case(ID_HEADER))
        .chain([(ID_HEADER, message.original_id.as_bytes())])
        .map(|(key, value)| Header {
            key,
            value: Some(value),
        })
        .fold(OwnedHeaders::new(), OwnedHeaders::insert);
    let mut record = FutureRecord::to(&message.subject).headers(headers);
    record.key = message.key();
    // A message is sent with a null value (a Kafka tombstone) if it has our tombstone header. Ignore that header if
    // there is a payload, because the application may have copied the headers from an incoming tombstone.
    let is_tombstone = message.is_tombstone() && message.payload.is_empty();
    record.payload = (!is_tombstone).then_some(message.payload.as_slice());
    Ok(record)
}

pub(crate) fn check_topic(name: &str) -> Result<()> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if (1..=249).contains(&name.len()) && name.bytes().all(is_allowed) && !matches!(name, "." | "..") {
        return Ok(());
    }
    let text = format!("{name:?} is not the name of a Kafka topic; use 1 to 249 letters, digits, `.`, `_` and `-`");
    Err(Error::new(ErrorKind::InvalidInput, text))
}

pub(crate) fn is_reserved(name: &str) -> bool {
    name.eq_ignore_ascii_case(Message::KEY_HEADER) || name.eq_ignore_ascii_case(Message::TOMBSTONE_HEADER)
}
