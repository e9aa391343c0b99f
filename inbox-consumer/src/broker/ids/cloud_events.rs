//! Reads the id of a CloudEvent.

use inbox_core::reading::{Envelope, declares_envelope, decode_attribute, unmarked};
use inbox_core::uuid::Uuid;
use inbox_core::{Headers, Message, MessageId, Result};

use super::header::{IdError, header, invalid};

/// The header names for the `source` and `id` attributes in the Kafka, NATS and AMQP bindings. AMQP has two spellings.
const BINDINGS: [[&str; 2]; 4] = [
    ["ce_source", "ce_id"],
    ["ce-source", "ce-id"],
    ["cloudEvents_source", "cloudEvents_id"],
    ["cloudEvents:source", "cloudEvents:id"],
];

/// What version 0.1 made of an event. That version preferred the headers even in structured mode.
pub(super) enum Former {
    Same,
    /// The message id from the headers, and the text of their `id` attribute.
    Other(MessageId, String),
    /// The headers were unusable, so the event became a dead letter under its position.
    Missing,
}

/// Returns the derived message id and the text of the event's `id` attribute.
pub(super) fn read(message: &Message) -> Result<(MessageId, String), IdError> {
    let Some(names) = binding(&message.headers) else {
        return read_envelope(message);
    };
    let in_headers = values(&message.headers, names);
    // A structured event's headers can be left over from another event. If they only repeat the envelope, keep using
    // them, because existing ids are derived from their percent-encoded form.
    let is_repeated = |attributes: &[String; 2]| {
        let agrees = |values: &[&[u8]; 2]| {
            (0..2).all(|index| decode_attribute(names[index], values[index]).as_ref() == Some(&attributes[index]))
        };
        in_headers.as_ref().is_ok_and(agrees)
    };
    if let Some([source, id]) = declared_attributes(message).filter(|attributes| !is_repeated(attributes)) {
        return combine(source.as_bytes(), id.as_bytes());
    }
    let [source, id] = in_headers?;
    combine(source, id)
}

/// Returns what version 0.1 made of an event for which [`read`] has returned `current`.
pub(super) fn former(message: &Message, current: MessageId) -> Former {
    let headers = &message.headers;
    let Some(names) = declares_envelope(headers).then(|| binding(headers)).flatten() else {
        return Former::Same;
    };
    let Ok([source, text]) = values(headers, names) else {
        return Former::Missing;
    };
    match MessageId::from_parts([source, text]) {
        Ok(id) if id == current => Former::Same,
        Ok(id) => Former::Other(id, String::from_utf8_lossy(text).into_owned()),
        Err(_) => Former::Missing,
    }
}

/// Returns the first of the [`BINDINGS`] of which the message has a header.
fn binding(headers: &Headers) -> Option<[&'static str; 2]> {
    let is_set = |wanted: &&str| headers.iter().any(|(name, _)| name.eq_ignore_ascii_case(wanted));
    BINDINGS.into_iter().find(|names| names.iter().any(is_set))
}

fn values<'h>(headers: &'h Headers, [source, id]: [&str; 2]) -> Result<[&'h [u8]; 2], IdError> {
    let value = |name| header(headers, name).map_err(|error| IdError::Malformed(error.into_error()));
    Ok([value(source)?, value(id)?])
}

/// Returns the envelope's `source` and `id`, if the content type selects structured mode. Returns `None` if we cannot
/// read them, as in an Avro envelope.
fn declared_attributes(message: &Message) -> Option<[String; 2]> {
    if !declares_envelope(&message.headers) {
        return None;
    }
    let envelope = Envelope::parse(&message.payload).ok()?;
    let attribute = |name| envelope.text(name).filter(|text| !text.trim().is_empty());
    Some([attribute("source")?, attribute("id")?])
}

fn read_envelope(message: &Message) -> Result<(MessageId, String), IdError> {
    let not_cloud_event = |problem: &str| {
        invalid(format!(
            "the message is not a CloudEvent: it has no header such as ce_id, and {problem}; configure the producer to \
             send CloudEvents, or read the id from another place"
        ))
    };
    // Require a real CloudEvents envelope. In arbitrary JSON, `id` often identifies an entity such as an order, and
    // later messages about that entity would be skipped as duplicates.
    let envelope = Envelope::parse(&message.payload).map_err(|error| {
        if error.resembles_event {
            IdError::Malformed(invalid(format!(
                "cannot read the id of this CloudEvent: {}",
                error.problem
            )))
        } else {
            IdError::Absent(not_cloud_event(&error.problem))
        }
    })?;
    // Keep rejecting payloads with a byte order mark. Released versions have stored such events as dead letters, under
    // an id derived from the broker position. If we now read the real id, a redelivery would look new and run. Retrying
    // the dead letter would then run the event a second time.
    if unmarked(&message.payload) != message.payload {
        return Err(IdError::Absent(invalid(
            "cannot read the id of this CloudEvent: its payload begins with a byte order mark; let the producer send UTF-8 \
             without one, or add a fallback with `IdSource::or`".into(),
        )));
    }
    let attribute = |name: &str| {
        let missing = || IdError::Malformed(not_cloud_event(&format!("its payload has no text field `{name}`")));
        envelope.text(name).ok_or_else(missing)
    };
    combine(attribute("source")?.as_bytes(), attribute("id")?.as_bytes())
}

fn combine(source: &[u8], id: &[u8]) -> Result<(MessageId, String), IdError> {
    // Accept a nil UUID with a warning, because released versions have already processed such events. If we rejected it
    // now, a redelivery would become a dead letter under a different id. Retrying that dead letter would run the event
    // a second time.
    if Uuid::try_parse_ascii(id).is_ok_and(|uuid| uuid.is_nil()) {
        tracing::warn!(
            code = "cloud_event_nil_id",
            message_id = &*String::from_utf8_lossy(id), source = ?String::from_utf8_lossy(source),
            help = "Have the producer set a unique id on each event. Only the first event with this id is processed.",
            "CloudEvent id is the nil UUID; later such events from this source are skipped as duplicates or \
             dead-lettered"
        );
    }
    Ok((
        MessageId::from_parts([source, id]).map_err(IdError::Malformed)?,
        String::from_utf8_lossy(id).into_owned(),
    ))
}
