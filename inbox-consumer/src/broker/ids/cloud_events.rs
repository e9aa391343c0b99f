//! Reads the id of a CloudEvent.

use inbox_core::reading::{Envelope, unmarked};
use inbox_core::uuid::Uuid;
use inbox_core::{Message, MessageId, Result};

use super::header::{IdError, header, invalid};

/// The header names for the `source` and `id` attributes in the Kafka, NATS and AMQP bindings. AMQP has two spellings.
const BINDINGS: [[&str; 2]; 4] = [
    ["ce_source", "ce_id"],
    ["ce-source", "ce-id"],
    ["cloudEvents_source", "cloudEvents_id"],
    ["cloudEvents:source", "cloudEvents:id"],
];

/// Returns the derived message id and the text of the event's `id` attribute.
pub(super) fn read(message: &Message) -> Result<(MessageId, String), IdError> {
    let headers = &message.headers;
    let is_set = |wanted: &&str| headers.iter().any(|(name, _)| name.eq_ignore_ascii_case(wanted));
    if let Some([source, id]) = BINDINGS.iter().find(|names| names.iter().any(is_set)) {
        let attribute = |name| header(headers, name).map_err(|error| IdError::Malformed(error.into_error()));
        return combine(attribute(source)?, attribute(id)?);
    }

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
