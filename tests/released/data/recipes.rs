//! The recipes of the guide's upgrade page, which derive the ids that removed functions have stored.

#![allow(dead_code, reason = "each crate that includes this file uses a part of it")]

use std::time::UNIX_EPOCH;

use inbox_consumer::{IdSource, Outbox};
use inbox_core::{Message, MessageId, NewMessage, Result, Transactions};

#[rustfmt::skip] // as on the page
pub(crate) fn follow_up<S: Transactions>(out: &Outbox<S>, cause: &Message, subject: &str, payload: &[u8]) -> Result<NewMessage> {
    let id = MessageId::from_parts([
        format!("{}/{}", out.inbox().group().as_str(), cause.id).into_bytes(),
        format!("subject:{subject}").into_bytes(),
        [b"payload:", payload].concat(),
    ])?;
    let mut message = Message::new(id, payload);
    message.continue_trace(Some(cause));
    Ok(NewMessage::from(message).subject(subject).with_derived_id())
}

pub(crate) fn jetstream_id(message: &Message, or_place: bool, with_stream_name: bool) -> Result<MessageId> {
    let header = |name| message.headers.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
    if or_place && header("Nats-Msg-Id").is_none() {
        let time = message.published_at.unwrap_or(UNIX_EPOCH).duration_since(UNIX_EPOCH);
        let own = format!("{}/{}", message.origin, time.unwrap_or_default().as_nanos());
        let place = header("Inbox-Origin").map_or(own.as_bytes(), |(_, value)| value);
        return MessageId::from_parts([b"jetstream", place]);
    }
    let fetched = IdSource::header("Nats-Msg-Id").identify(message.clone(), ());
    let stream = message.origin.split('/').next().unwrap_or_default();
    match fetched.invalid {
        Some(error) => Err(error),
        None if with_stream_name => MessageId::from_parts([stream, &fetched.message.original_id]),
        None => Ok(fetched.message.id),
    }
}
