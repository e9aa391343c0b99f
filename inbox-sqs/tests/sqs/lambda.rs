//! The records that AWS Lambda passes to a function.

use inbox_consumer::IdSource;
use inbox_core::ErrorKind;
use inbox_sqs::{ID_HEADER, SnsPublisher, read_lambda_record};
use inbox_test_aws::samples::awkward_messages;
use serde_json::{Value, json};

use crate::endpoint::{ARN, Endpoint, Stored};
use crate::support::{broker, fetch, publish};

pub(crate) fn record(stored: &Stored) -> Value {
    let mut record = json!({
        "messageId": format!("sqs-{}", stored.number),
        "body": stored.body,
        "attributes": stored.system,
        "eventSourceARN": "arn:aws:sqs:us-east-1:123456789012:orders",
    });
    for (name, value) in stored.attributes.as_object().unwrap() {
        record["messageAttributes"][name] = json!({
            "dataType": value["DataType"], "stringValue": value["StringValue"], "binaryValue": value["BinaryValue"],
        });
    }
    record
}

#[tokio::test(start_paused = true)]
async fn a_function_gets_the_same_messages_as_a_consumer() {
    let (endpoint, sent) = (Endpoint::default(), awkward_messages());
    publish(&SnsPublisher::new(endpoint.sns(), ARN).unwrap(), &sent).await;
    let fetched = fetch(&broker(&endpoint), sent.len()).await;
    for (stored, fetched) in endpoint.state().messages.iter().zip(fetched) {
        assert_eq!(
            read_lambda_record(&record(stored), &IdSource::header(ID_HEADER)).unwrap(),
            fetched.message
        );
    }
}

#[tokio::test]
async fn a_wrong_record_says_what_is_wrong() {
    let endpoint = Endpoint::default();
    endpoint.add(["a"]);
    for (place, wrong, expected) in [
        ("", json!({"Records": []}), "element of `Records`"),
        ("/body", json!(250), "`body`"),
        ("/messageAttributes", json!({}), "no header Message-Id"),
        (
            "/messageAttributes/Message-Id",
            json!({"dataType": "Binary", "binaryValue": "?"}),
            "malformed",
        ),
    ] {
        let mut record = record(&endpoint.state().messages[0]);
        *record.pointer_mut(place).unwrap() = wrong;
        let error = read_lambda_record(&record, &IdSource::header(ID_HEADER)).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput);
        assert!(error.to_string().contains(expected), "{error}");
    }
}
