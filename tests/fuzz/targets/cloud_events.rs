//! An envelope has the id, attributes and data that `serde_json` finds, also after its conversion to binary mode. The input is
//! a [`message`].
#![no_main]

#[path = "../../../inbox-consumer/src/broker/ids/cloud_events.rs"]
mod cloud_events;
#[path = "../../../inbox-consumer/src/broker/ids/header.rs"]
mod header;

use base64::prelude::{BASE64_STANDARD_NO_PAD, Engine};
use inbox_core::reading::CloudEvent;
use inbox_core::{Message, MessageId};
use inbox_fuzz::{CUT, message, reference_json};
use serde_json::Value;

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let message = message(input);
    let id = id_of(&message);
    let event = CloudEvent::of(&message).ok().flatten();
    let binary = event.as_ref().and_then(|event| event.in_binary_mode().ok());
    if !message.headers.is_empty() {
        return check_headers(&message, id);
    }

    let Some(json) = reference_json(&message.payload).filter(has_whole_attributes) else {
        return;
    };
    let attribute = |name: &str| json["specversion"].as_str().and(json[name].as_str());
    let parts = attribute("source").zip(attribute("id"));
    assert_eq!(
        id,
        parts.and_then(|(source, id)| MessageId::from_parts([source, id]).ok())
    );
    assert_eq!(event.is_some(), attribute("type").is_some());

    let Some(binary) = binary else { return };
    check_data(&json, &binary.payload);
    // If the data is itself an event, the attributes are those of that one.
    if CloudEvent::is_structured(&binary) {
        return;
    }
    for name in ["id", "source", "type", "subject"] {
        if let Some(expected) = attribute(name) {
            assert_eq!(binary.cloud_event_attribute(name).unwrap(), expected);
        }
    }
    assert!(id.is_none() || id_of(&binary) == id);
});

fn id_of(message: &Message) -> Option<MessageId> {
    cloud_events::read(message).ok().map(|(id, _)| id)
}

fn has_whole_attributes(json: &Value) -> bool {
    let is_cut = |value: &Value| value.as_str().is_some_and(|text| text.ends_with(CUT));
    let mut fields = json.as_object().into_iter().flatten();
    fields.all(|(name, value)| name == "data" || !(name.ends_with(CUT) || is_cut(value)))
}

/// Brokers and bridges change the order of headers, and the case of their names.
fn check_headers(message: &Message, id: Option<MessageId>) {
    let headers: Vec<_> = message.headers.iter().collect();
    let mut copy = message.clone();
    copy.headers = headers
        .into_iter()
        .rev()
        .map(|(name, value)| (name.to_ascii_uppercase(), value))
        .collect();
    assert_eq!(id_of(&copy), id);
}

fn check_data(envelope: &Value, payload: &[u8]) {
    let lower_case = |name: &str| envelope[name].as_str().map(str::to_ascii_lowercase);
    let data = &envelope["data"];
    let is_encoded = lower_case("datacontentencoding").is_some_and(|name| name == "base64");
    if let Some(encoded) = envelope["data_base64"]
        .as_str()
        .or(data.as_str().filter(|_| is_encoded))
    {
        return assert_eq!(BASE64_STANDARD_NO_PAD.encode(payload), encoded.trim_end_matches('='));
    }
    let format = lower_case("datacontenttype").unwrap_or("application/json".into());
    let essence = format.split(';').next().unwrap().trim();
    let is_json = matches!(essence.rsplit_once(['/', '+']), Some((_, "json")));
    match data {
        Value::String(text) if !is_json => assert_eq!(payload, text.as_bytes()),
        Value::Null if !is_json => assert_eq!(payload, b""),
        _ => assert_eq!(reference_json(payload).as_ref(), envelope.get("data")),
    }
}
