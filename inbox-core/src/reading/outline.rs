//! Says what a message has, for an error about what it lacks. It names no values, because these may be secret.

use std::collections::{BTreeMap, BTreeSet};

use serde::de::IgnoredAny;
use serde_json::value::RawValue;

use crate::error::Quoted;
use crate::message::{Headers, Message};

/// The producer chooses the names, and the error is stored and logged.
const MAX_NAMES: usize = 30;

/// These headers are not the producer's.
const INTERNAL_HEADERS: [&str; 3] = [Message::KEY_HEADER, Message::TOMBSTONE_HEADER, Message::REREAD_HEADER];

/// Returns a sentence with the names of a message's headers.
pub fn outline_of_headers(headers: &Headers) -> String {
    let names = headers.iter().map(|(name, _)| name);
    match list(names.filter(|name| !INTERNAL_HEADERS.contains(name))) {
        Some(names) => format!("the message has the headers {names}"),
        None => "the message has no headers".into(),
    }
}

/// Returns a sentence about the outermost object or array of an [unmarked](super::unmarked) payload, unless it has none
/// or an empty object.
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
