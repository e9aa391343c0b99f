//! Reads an id from a field of a JSON payload.

use inbox_core::MessageId;
use inbox_core::reading::{other_format, outline_of_json, unmarked};

use super::header::{IdError, invalid};
use crate::json_field::{Field, Members};

/// Returns the message id and the field's text.
///
/// Every error is [`IdError::Absent`], so the caller may try a fallback id source. That cannot give one message two
/// ids: a redelivery has the same payload, so it fails here too and also uses the fallback.
pub(super) fn read(field: &Field, payload: &[u8]) -> Result<(MessageId, String), IdError> {
    let absent =
        |problem: String| IdError::Absent(invalid(format!("cannot read the id from the field {field}: {problem}")));
    let members = Members::of_payload(payload).map_err(absent)?;
    let text = field
        .text_or_integer_in(&members)
        .ok_or_else(|| absent(missing_field_reason(payload)))?;
    let id = MessageId::new(&text).map_err(|error| absent(error.to_string()))?;
    Ok((id, text))
}

fn missing_field_reason(payload: &[u8]) -> String {
    let payload = unmarked(payload);
    let problem = "the payload has no text or integer there";
    match other_format(&payload).or_else(|| outline_of_json(&payload)) {
        Some(found) => format!("{problem}; {found}"),
        None => problem.into(),
    }
}
