//! [`Envelope`] parses the JSON wrapper that SNS puts around a message unless the subscription uses raw message
//! delivery.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use inbox_core::Headers;
use serde_json::Value;

use super::format::{SNS_ID_HEADER, SNS_SUBJECT_HEADER, SNS_TOPIC_HEADER};

pub(crate) struct Envelope {
    pub(crate) body: String,
    pub(crate) attributes: Vec<(String, Vec<u8>)>,
    /// SNS metadata as headers: the SNS message id, the topic ARN and the optional subject.
    pub(crate) headers: Headers,
}

impl Envelope {
    /// Parses an SNS notification. Returns `None` if `json` is not a complete, valid envelope.
    pub(crate) fn open(json: &[u8]) -> Option<Self> {
        let envelope: Value = serde_json::from_slice(json).ok()?;
        let text = |field| envelope.get(field).and_then(Value::as_str);
        text("Type").filter(|kind| *kind == "Notification")?;
        let mut headers = Headers::from_iter([
            (SNS_ID_HEADER, text("MessageId")?),
            (SNS_TOPIC_HEADER, text("TopicArn")?),
        ]);
        if let Some(subject) = text("Subject") {
            headers.push(SNS_SUBJECT_HEADER, subject);
        }
        let attributes = match &envelope["MessageAttributes"] {
            Value::Null => Vec::new(),
            attributes => attributes.as_object()?.iter().map(attribute).collect::<Option<_>>()?,
        };
        Some(Self {
            body: text("Message")?.into(),
            attributes,
            headers,
        })
    }
}

fn attribute((name, attribute): (&String, &Value)) -> Option<(String, Vec<u8>)> {
    let value = attribute.get("Value")?.as_str()?;
    // Match by prefix, because an attribute type can have a custom suffix, as in `Binary.gzip`.
    let bytes = if attribute.get("Type")?.as_str()?.starts_with("Binary") {
        BASE64_STANDARD.decode(value).ok()?
    } else {
        value.into()
    };
    Some((name.clone(), bytes))
}
