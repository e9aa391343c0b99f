//! Exports a pending message as a line of JSON.

use std::fmt::Write;
use std::time::{SystemTime, UNIX_EPOCH};

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};

use crate::input::printable;
use crate::store::types::{FailedAttempt, PendingMessage, PendingState};

impl PendingMessage {
    /// Returns the whole message as a JSON object on one line, without control characters.
    ///
    /// The fields are `id`, `message_id` (the id as the producer sent it), `group`, `state`, `attempts`, `error`,
    /// `failures` (objects with `attempt`, `at` and `error`), `subject`, `origin`, `source`, `priority`,
    /// `ordering_key`, `blocks_key`, `published_at`, `created_at`, `available_at`, `headers` (name-value pairs),
    /// `payload` and `original_payload`. Payloads and header values are strings if they are UTF-8, and otherwise
    /// objects such as `{"base64":"/w=="}`. Times follow RFC 3339. Missing values are `null`.
    pub fn to_json(&self) -> String {
        let message = &self.message;
        let original = self.original_payload();
        let headers = message.headers.iter();
        let headers = headers.filter(|(name, _)| original.is_none() || *name != Self::ORIGINAL_PAYLOAD_HEADER);
        let notes = self.read_notes();
        let json = json!({
            "id": message.id.to_string(),
            "message_id": message.original_id,
            "group": self.group.as_str(),
            "state": self.state.as_str(),
            "attempts": message.attempt,
            "error": self.error,
            "failures": notes.failures.iter().map(failure).collect::<Vec<_>>(),
            "subject": message.subject,
            "origin": message.origin,
            "source": notes.source,
            "priority": self.priority().as_str(),
            "ordering_key": self.ordering_key,
            "blocks_key": self.blocks_key && self.state == PendingState::Dead,
            "published_at": message.published_at.and_then(time),
            "created_at": time(self.created_at),
            "available_at": self.available_at.and_then(time),
            "headers": headers.map(|(name, value)| (name, bytes(value))).collect::<Vec<_>>(),
            "payload": bytes(&message.payload),
            "original_payload": original.map(bytes),
        });
        printable(&json.to_string())
    }
}

fn failure(failed: &FailedAttempt) -> Value {
    json!({"attempt": failed.attempt, "at": time(failed.at), "error": failed.error})
}

fn bytes(bytes: &[u8]) -> Value {
    std::str::from_utf8(bytes).map_or_else(|_| json!({"base64": BASE64_STANDARD.encode(bytes)}), Value::from)
}

/// Formats a time as RFC 3339. Returns `None` for years before 1970 or after 9999, which humantime cannot format.
fn time(time: SystemTime) -> Option<String> {
    let mut text = String::new();
    (time >= UNIX_EPOCH && write!(text, "{}", humantime::format_rfc3339_micros(time)).is_ok()).then_some(text)
}
