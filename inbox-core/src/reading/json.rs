//! Deserializes a JSON payload, with an error that names the field but not its value.

use serde::de::DeserializeOwned;

use super::{CloudEvent, json_problem, outline_of_json, unmarked};
use crate::error::BoxError;
use crate::message::Message;

/// Deserializes the payload of `message`, which is JSON in UTF-8, or in UTF-16 with a byte order mark.
///
/// # Errors
///
/// Returns an explanation that is safe to log.
pub fn decode_json<T: DeserializeOwned>(message: &Message) -> Result<T, BoxError> {
    let json = unmarked(&message.payload);
    serde_json::from_slice(&json).map_err(|error| {
        // Tracking the field path slows down parsing, so we only parse with `serde_path_to_error` after a failure.
        #[cfg(feature = "json")]
        let field = {
            let traced = serde_path_to_error::deserialize::<_, T>(&mut serde_json::Deserializer::from_slice(&json));
            traced.err().and_then(|traced| field_at(traced.path()))
        };
        #[cfg(not(feature = "json"))]
        let field = None::<String>;
        explain(message, &json, &error, field.as_deref()).into()
    })
}

/// Builds the error text for a JSON payload that failed to deserialize. `field` is the path at which the parser
/// stopped.
fn explain(message: &Message, json: &[u8], error: &serde_json::Error, field: Option<&str>) -> String {
    let problem = json_problem(json, error, field);
    if CloudEvent::is_structured(message) {
        return format!(
            "{problem}; the payload is the envelope of a CloudEvent, and only `Route::cloud_event` with its type gets the data"
        );
    }
    // If the payload's top level has the wrong shape, also describe that level: its field names, or the array's length.
    // An array needs its own check. Serde tries to read a struct from an array, so it blames an element instead of the
    // top level.
    let may_be_envelope = field.is_none() || json.trim_ascii_start().starts_with(b"[");
    match outline_of_json(json) {
        Some(outline) if may_be_envelope => format!("{problem}; {outline}"),
        _ => problem,
    }
}

/// Returns the path of the field that failed to deserialize, or `None` if the error is at the top level.
#[cfg(feature = "json")]
fn field_at(path: &serde_path_to_error::Path) -> Option<String> {
    let text = path.to_string();
    match path.iter().next_back()? {
        // The parser failed where it expected a field name, so report the enclosing object.
        serde_path_to_error::Segment::Unknown => text.strip_suffix(".?").map(Into::into),
        _ => Some(text),
    }
}
