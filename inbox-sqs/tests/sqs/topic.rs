//! A topic whose subscription has raw delivery, and a filter policy that selects each message with a subject.

use std::collections::HashMap;
use std::fmt::Write;

use serde_json::{Map, Value, json};

use crate::endpoint::State;

/// Answers `PublishBatch`. As SNS does, it also confirms the messages that the queue does not get.
pub(crate) fn publish(request: &[u8], queue: &mut State) -> String {
    let form: HashMap<_, _> = form_urlencoded::parse(request).into_owned().collect();
    let (mut confirmed, mut failed) = (String::new(), String::new());
    for entry in 1..=10 {
        let field = |name: &str| {
            form.get(&format!("PublishBatchRequestEntries.member.{entry}.{name}"))
                .map(String::as_str)
        };
        let Some(id) = field("Id") else { break };
        let attributes = (1..form.len()).map_while(|number| {
            let part = |name| field(&format!("MessageAttributes.entry.{number}.{name}"));
            let value = json!({
                "DataType": part("Value.DataType"),
                "StringValue": part("Value.StringValue"),
                "BinaryValue": part("Value.BinaryValue"),
            });
            Some((part("Name")?.to_owned(), value))
        });
        let attributes: Map<_, _> = attributes.collect();
        if attributes.values().any(has_surrogates) {
            let error = "<Code>ParameterValueInvalid</Code><SenderFault>true</SenderFault>";
            write!(failed, "<member><Id>{id}</Id>{error}</member>").unwrap();
            continue;
        }
        if is_delivered(&attributes) {
            queue.store(field("Message").unwrap(), attributes.into(), field("MessageGroupId"));
        }
        write!(confirmed, "<member><Id>{id}</Id></member>").unwrap();
    }
    let result = format!("<Successful>{confirmed}</Successful><Failed>{failed}</Failed>");
    format!("<PublishBatchResponse><PublishBatchResult>{result}</PublishBatchResult></PublishBatchResponse>")
}

fn has_surrogates(attribute: &Value) -> bool {
    let text = attribute["StringValue"].as_str().unwrap_or_default();
    text.encode_utf16().any(|unit| (0xd800..=0xdfff).contains(&unit))
}

fn is_delivered(attributes: &Map<String, Value>) -> bool {
    let mut texts = attributes.values().filter_map(|value| value["StringValue"].as_str());
    let are_valid = texts.all(|text| serde_json::from_str::<String>(&format!("\"{text}\"")).is_ok());
    let is_selected = attributes
        .get("Inbox-Subject")
        .is_some_and(|subject| subject["DataType"] == "String");
    are_valid && is_selected && attributes.len() <= 10
}
