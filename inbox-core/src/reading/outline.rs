//! Lists the headers or JSON fields that a message has, for use in errors about a missing header or field. Only names
//! are listed, because values may be secret.

use std::collections::{BTreeMap, BTreeSet};

use serde::de::IgnoredAny;
use serde_json::value::RawValue;

use crate::error::Quoted;
use crate::message::{Headers, Message};

/// The maximum number of header or field names to list in an error message. A producer can send any number of names,
/// and errors are stored and logged, so they must stay short.
const MAX_NAMES: usize = 30;

/// Headers that this library adds. Errors that list a message's headers omit these, because the producer did not send
/// them.
const INTERNAL_HEADERS: [&str; 3] = [Message::KEY_HEADER, Message::TOMBSTONE_HEADER, Message::REREAD_HEADER];

/// Returns a sentence that lists a message's header names.
pub fn outline_of_headers(headers: &Headers) -> String {
    let names = headers.iter().map(|(name, _)| name);
    match list(names.filter(|name| !INTERNAL_HEADERS.contains(name))) {
        Some(names) => format!("the message has the headers {names}"),
        None => "the message has no headers".into(),
    }
}

/// Returns a sentence that describes a JSON payload's top level: an object's field names, or an array's length.
///
/// Returns `None` for an empty object or any other payload. Pass the payload through [`unmarked`](super::unmarked)
/// first, to strip its byte order mark.
pub fn outline_of_json(payload: &[u8]) -> Option<String> {
    if let Ok(elements) = serde_json::from_slice::<Vec<IgnoredAny>>(payload) {
        return Some(format!(
            "at its top, the payload has an array of length {}",
            elements.len()
        ));
    }
    let members: BTreeMap<String, &RawValue> = serde_json::from_slice(payload).ok()?;
    let names = list(members.keys().map(String::as_str))?;
    Some(format!("at its top, the payload has the fields {names}"))
}

fn list<'n>(names: impl Iterator<Item = &'n str>) -> Option<String> {
    let names: BTreeSet<&str> = names.collect();
    let shown: Vec<String> = names
        .iter()
        .take(MAX_NAMES)
        .map(|name| Quoted(name).to_string())
        .collect();
    match names.len() {
        0 => None,
        1..=MAX_NAMES => Some(shown.join(", ")),
        count => Some(format!("{} and {} more", shown.join(", "), count - MAX_NAMES)),
    }
}
