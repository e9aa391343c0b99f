//! Any message meets the rules of AWS, and is restored from a queue and from an envelope of SNS. The input is `id|subject|` and
//! a [`message`], which is also read as if another producer had sent it.
#![no_main]

#[path = "../../../inbox-sqs/src/message/envelope.rs"]
mod envelope;
#[path = "../../../inbox-sqs/src/message/format.rs"]
mod format;

/// The crate's own module needs the SDK.
mod error {
    pub(crate) fn invalid(text: String) -> inbox_core::Error {
        inbox_core::Error::new(inbox_core::ErrorKind::InvalidInput, text)
    }
}

use base64::prelude::{BASE64_STANDARD, Engine};
use inbox_core::Message;
use inbox_fuzz::{message, parts, with_payload};
use serde_json::json;

use self::envelope::Envelope;
use self::format::{Encoded, ID_HEADER, Value, decode};

const LOCAL: [&str; 5] = [
    "Sqs-Message-Id",
    "Sns-Message-Id",
    "Sns-Topic-Arn",
    "Sns-Subject",
    "Inbox-Reread",
];

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let [id, subject, rest] = parts(input);
    let mut sent = message(rest);
    sent.original_id = String::from_utf8_lossy(id).into();
    sent.subject = String::from_utf8_lossy(subject).into();

    let attributes = sent.headers.iter().map(|(name, value)| (name.into(), value.into()));
    check_foreign(&sent.payload, attributes.collect());
    if let Some(envelope) = Envelope::open(&sent.payload) {
        check_foreign(envelope.body.as_bytes(), envelope.attributes);
    }

    let for_topic = Encoded::new(&sent).for_topic();
    check_rules_of_sns(&for_topic);
    for encoded in [Encoded::new(&sent), for_topic] {
        check_rules_of_sqs(&encoded);
        check_round_trip(&sent, &encoded);
    }
});

/// The order of attributes does not matter, and none passes for what AWS says.
fn check_foreign(body: &[u8], attributes: Vec<(String, Vec<u8>)>) {
    let reversed = attributes.iter().rev().cloned().collect();
    let (mut first, mut second) = (with_payload(body), with_payload(body));
    assert_eq!(
        decode(&mut first, attributes).is_ok(),
        decode(&mut second, reversed).is_ok()
    );
    for name in LOCAL {
        second.headers.remove(name);
    }
    assert_eq!(first, second);
}

fn check_rules_of_sqs(encoded: &Encoded) {
    let is_refused = |c| matches!(c, '\0'..='\x08' | '\x0b' | '\x0c' | '\x0e'..='\x1f' | '\u{fffe}' | '\u{ffff}');
    let is_accepted = |text: &str| !text.is_empty() && !text.contains(is_refused);
    assert!(is_accepted(&encoded.body) && encoded.attributes.len() <= 10);
    for (name, value) in &encoded.attributes {
        let name = name.to_ascii_lowercase();
        assert!(name.len() <= 256 && !format!(".{name}.").contains(".."));
        assert!(name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c)));
        assert!(!name.starts_with("aws.") && !name.starts_with("amazon."));
        match value {
            Value::Text(text) => assert!(is_accepted(text)),
            Value::Binary(bytes) => assert!(!bytes.is_empty()),
        }
    }
}

fn check_rules_of_sns(encoded: &Encoded) {
    for (name, value) in &encoded.attributes {
        let Value::Text(text) = value else { continue };
        assert_eq!(&serde_json::from_str::<String>(&format!("\"{text}\"")).unwrap(), text);
        assert!(name == "Inbox-Subject" || text.encode_utf16().count() == text.chars().count());
    }
}

fn check_round_trip(sent: &Message, encoded: &Encoded) {
    let envelope = Envelope::open(wrapped(encoded).as_bytes()).unwrap();
    let mut got = with_payload(envelope.body);
    decode(&mut got, envelope.attributes).unwrap();

    let mut expected = sent.clone();
    for name in LOCAL.into_iter().chain([ID_HEADER]) {
        expected.headers.remove(name);
    }
    if !sent.original_id.is_empty() {
        expected.headers.append(ID_HEADER, sent.original_id.as_bytes());
    }
    assert_eq!(headers_by_name(&got), headers_by_name(&expected));
    assert_eq!((got.subject, got.payload), (expected.subject, expected.payload));
}

fn wrapped(encoded: &Encoded) -> String {
    let mut envelope = json!({"Type": "Notification", "MessageId": "1", "TopicArn": "t", "Message": encoded.body});
    for (name, value) in &encoded.attributes {
        let text = match value {
            Value::Text(text) => text.clone(),
            Value::Binary(bytes) => BASE64_STANDARD.encode(bytes),
        };
        envelope["MessageAttributes"][name] = json!({"Type": value.data_type(), "Value": text});
    }
    envelope.to_string()
}

fn headers_by_name(message: &Message) -> Vec<(&str, &[u8])> {
    let mut headers: Vec<_> = message.headers.iter().collect();
    headers.sort_by_key(|(name, _)| *name);
    headers
}
