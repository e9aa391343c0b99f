//! Reads the id of a CloudEvent.

use inbox_core::{Message, MessageId, Result};
use serde_json::Value;

use super::header::{header, invalid};

/// The headers for `source` and `id` in the bindings for Kafka, NATS and AMQP, which has two spellings.
const BINDINGS: [[&str; 2]; 4] = [
    ["ce_source", "ce_id"],
    ["ce-source", "ce-id"],
    ["cloudEvents_source", "cloudEvents_id"],
    ["cloudEvents:source", "cloudEvents:id"],
];

/// Returns the message id, and the event's attribute `id`.
pub(super) fn read(message: &Message) -> Result<(MessageId, String)> {
    let headers = &message.headers;
    let is_set = |wanted: &&str| headers.iter().any(|(name, _)| name.eq_ignore_ascii_case(wanted));
    if let Some([source, id]) = BINDINGS.iter().find(|names| names.iter().any(is_set)) {
        return combine(header(headers, source)?, header(headers, id)?);
    }

    let not_an_event = |problem: &str| {
        invalid(format!(
            "the message is not a CloudEvent: it has no header such as ce_id, and its payload {problem}; configure the \
             producer to send CloudEvents, or read the id from another place"
        ))
    };
    let event: Value =
        serde_json::from_slice(&message.payload).map_err(|error| not_an_event("is not JSON").with_source(error))?;
    let attribute = |name: &str| {
        let text = event[name].as_str().map(str::as_bytes);
        text.ok_or_else(|| not_an_event(&format!("has no text field `{name}`")))
    };
    // In other JSON, `id` is often that of an entity, whose later messages would be skipped as duplicates.
    attribute("specversion")?;
    combine(attribute("source")?, attribute("id")?)
}

fn combine(source: &[u8], id: &[u8]) -> Result<(MessageId, String)> {
    Ok((
        MessageId::from_parts([source, id])?,
        String::from_utf8_lossy(id).into_owned(),
    ))
}
