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

pub(crate) fn ordered(mut follow_up: NewMessage, cause: &Message, first: u64) -> Result<NewMessage> {
    let prefix = cause.id.as_uuid().as_u64_pair().0 >> 16;
    let number = match cause.id.as_uuid().get_version_num() {
        8 if prefix >= 1 << 47 => (prefix - (1 << 47)) << 17,
        7 | 8 => prefix,
        _ => return Ok(follow_up),
    };
    if number >= first {
        follow_up.message.id = MessageId::ordered(number, follow_up.message.id.to_string())?;
        follow_up.message.original_id = follow_up.message.id.to_string();
    }
    Ok(follow_up.with_derived_id())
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

pub(crate) fn with_stream_name(message: &Message, id: MessageId) -> Result<MessageId> {
    let stream = message.origin.split('/').next().unwrap_or_default();
    MessageId::from_parts([stream.as_bytes(), id.as_bytes()])
}
