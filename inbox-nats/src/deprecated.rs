//! Deprecated items from earlier versions. See the guide's *Upgrading* page.

#![allow(deprecated, reason = "these items use each other")]

use std::time::SystemTime;

use inbox_consumer::IdSource;
use inbox_core::{Message, MessageId, Result};

const HEADER: &str = "Nats-Msg-Id";

/// Derives the same message ids as the earlier `JetStreamConsumer`. Pass it to
/// [`JetStream::ids`](crate::JetStream::ids).
///
/// **A consumer group that has already processed messages with these ids must keep using them.** With other ids,
/// redelivered messages are processed again.
#[deprecated(note = "for new consumer groups, use `IdSource`")]
#[derive(Debug, Clone, Default)]
pub struct MessageIds {
    source: Source,
    has_stream_name: bool,
}

#[derive(Debug, Clone, Default)]
enum Source {
    #[default]
    Header,
    HeaderOrPosition,
    Function(IdSource),
}

impl MessageIds {
    /// Reads the `Nats-Msg-Id` header.
    pub const fn header() -> Self {
        Self::new(Source::Header)
    }

    /// Reads the `Nats-Msg-Id` header, and falls back to the message's position in its stream if the header is missing.
    pub const fn header_or_place() -> Self {
        Self::new(Source::HeaderOrPosition)
    }

    /// Derives the id with a function, like [`IdSource::from_fn`].
    pub fn from_fn(read: impl Fn(&Message) -> Result<MessageId> + Send + Sync + 'static) -> Self {
        Self::new(Source::Function(IdSource::from_fn(read)))
    }

    /// Includes the stream name in the id.
    #[must_use]
    pub const fn with_stream_name(mut self) -> Self {
        self.has_stream_name = true;
        self
    }

    const fn new(source: Source) -> Self {
        Self {
            source,
            has_stream_name: false,
        }
    }

    fn read(&self, message: &Message) -> Result<MessageId> {
        let (id, part) = match &self.source {
            Source::HeaderOrPosition if header(message, HEADER).is_none() => return position(message),
            Source::Header | Source::HeaderOrPosition => {
                let identified = identify(&IdSource::header(HEADER), message)?;
                (identified.id, identified.original_id.into_bytes())
            }
            Source::Function(source) => {
                let id = identify(source, message)?.id;
                (id, id.as_bytes().to_vec())
            }
        };
        if !self.has_stream_name {
            return Ok(id);
        }
        let stream = message.origin.split('/').next().unwrap_or_default();
        MessageId::from_parts([stream.as_bytes(), &part])
    }
}

impl From<MessageIds> for IdSource {
    fn from(ids: MessageIds) -> Self {
        Self::from_fn(move |message| ids.read(message))
    }
}

fn identify(source: &IdSource, message: &Message) -> Result<Message> {
    let fetched = source.identify(message.clone(), ());
    fetched.invalid.map_or(Ok(fetched.message), Err)
}

fn header<'m>(message: &'m Message, name: &str) -> Option<&'m [u8]> {
    let mut headers = message.headers.iter();
    headers.find_map(|(other, value)| other.eq_ignore_ascii_case(name).then_some(value))
}

fn position(message: &Message) -> Result<MessageId> {
    let published = message.published_at.unwrap_or(SystemTime::UNIX_EPOCH);
    let nanos = published
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default()
        .as_nanos();
    let own = format!("{}/{nanos}", message.origin);
    // Earlier versions retried a message by publishing a copy (`put_back`), with the original's stream position in the
    // `Inbox-Origin` header. Use that position, so that the copy gets the same id as the original.
    let position = header(message, "Inbox-Origin").unwrap_or(own.as_bytes());
    MessageId::from_parts([b"jetstream".as_slice(), position])
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn id(ids: MessageIds, headers: &[(&str, &str)]) -> Option<MessageId> {
        let mut message = IdSource::unidentified("order-17");
        message.headers = headers.iter().copied().collect();
        message.origin = "ORDERS/5".into();
        message.published_at = Some(SystemTime::UNIX_EPOCH + Duration::from_nanos(123));
        Some(identify(&ids.into(), &message).ok()?.id)
    }

    #[test]
    fn ids_are_those_of_the_earlier_consumer() {
        let order = MessageId::new("order-17").unwrap();
        let with_id = [("nats-msg-id", "order-17")];
        assert_eq!(id(MessageIds::header(), &[]), None);
        assert_eq!(id(MessageIds::header_or_place(), &with_id), Some(order));
        assert_eq!(
            id(MessageIds::header().with_stream_name(), &with_id),
            MessageId::from_parts(["ORDERS", "order-17"]).ok()
        );
        assert_eq!(
            id(MessageIds::header_or_place().with_stream_name(), &[]),
            MessageId::from_parts(["jetstream", "ORDERS/5/123"]).ok()
        );
        assert_eq!(
            id(MessageIds::header_or_place(), &[("Inbox-Origin", "ORDERS/1/7")]),
            MessageId::from_parts(["jetstream", "ORDERS/1/7"]).ok()
        );
        let from_payload = MessageIds::from_fn(|message| MessageId::from_bytes(&message.payload));
        assert_eq!(
            id(from_payload.with_stream_name(), &[]),
            MessageId::from_parts([b"ORDERS".as_slice(), order.as_bytes()]).ok()
        );
    }
}
