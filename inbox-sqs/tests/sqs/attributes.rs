//! Attributes behind a filter policy, and those of SQS itself.

use inbox_consumer::{IdSource, Publisher};
use inbox_core::{ErrorKind, Headers, Message};
use inbox_sqs::{ID_HEADER, SnsPublisher, SqsPublisher, read_lambda_record};
use inbox_test_aws::samples::{assert_unchanged, awkward_messages, message};
use serde_json::json;

use crate::endpoint::{ARN, Endpoint, URL};
use crate::lambda::record;
use crate::support::{broker, fetch, publish};

const TRACE: &str = "Root=1-67a1b2c3-0123456789abcdef01234567;Parent=89ABCDEF01234567;Sampled=1;Lineage=1:3f2e:0";

fn with_header(id: &str, name: &str, value: &str) -> Message {
    let mut message = message(id, "250");
    message.headers.push(name, value);
    message
}

#[tokio::test(start_paused = true)]
async fn each_message_passes_a_filter_policy() {
    let (endpoint, mut sent) = (Endpoint::default(), awkward_messages());
    let mut foreign = message("not ASCII", "250");
    foreign.subject = "aufträge.neu".into();
    sent.extend([
        with_header("quote", "ETag", "\"a1\""),
        with_header("tab", "Note", "a\tb"),
        with_header("backslash", "Path", r"C:\orders"),
        with_header("JSON key", Message::KEY_HEADER, r#"{"customer":7}"#),
        message("an \"id\"", "250"),
        foreign,
    ]);
    publish(&SnsPublisher::new(endpoint.sns(), ARN).unwrap(), &sent).await;
    assert_eq!(endpoint.state().messages.len(), sent.len());
    assert_unchanged(&fetch(&broker(&endpoint), sent.len()).await, &sent);
}

#[tokio::test(start_paused = true)]
async fn an_emoji_in_a_header_key_or_id_passes_a_topic() {
    let endpoint = Endpoint::default();
    let sent = [
        with_header("header", "Note", "thanks 🦀"),
        with_header("key", Message::KEY_HEADER, "\u{10000}"),
        with_header("packed", "a:b", "🦀"),
        message("id 🦀", "250"),
        message("payload", "🦀"),
    ];
    publish(&SnsPublisher::new(endpoint.sns(), ARN).unwrap(), &sent).await;
    assert_unchanged(&fetch(&broker(&endpoint), sent.len()).await, &sent);
}

#[tokio::test(start_paused = true)]
async fn a_subject_with_an_emoji_is_rejected_and_not_dropped_by_the_filter_policy() {
    let (endpoint, mut sent) = (Endpoint::default(), message("a", "250"));
    sent.subject = "reactions.🦀".into();
    let results = SnsPublisher::new(endpoint.sns(), ARN).unwrap().publish(&[&sent]).await;
    assert_eq!(results[0].as_ref().unwrap_err().kind(), ErrorKind::InvalidInput);
}

/// Version 0.1.4 sends the first form to both, and reads the bytes of either type.
#[tokio::test(start_paused = true)]
async fn packed_headers_have_the_same_bytes_for_a_queue_and_a_topic() {
    let (endpoint, sent) = (Endpoint::default(), [with_header("a", "a:b", "1")]);
    publish(&SqsPublisher::new(endpoint.sqs(), URL).unwrap(), &sent).await;
    publish(&SnsPublisher::new(endpoint.sns(), ARN).unwrap(), &sent).await;
    let packed = |position: usize| endpoint.state().messages[position].attributes["Inbox-Headers"].clone();
    assert_eq!(packed(0)["StringValue"], r#"[["a:b","1"]]"#);
    assert_eq!(packed(1)["BinaryValue"], "W1siYTpiIiwiMSJdXQ==");
    for got in fetch(&broker(&endpoint), 2).await {
        assert_unchanged(&[got], &sent);
    }
}

fn with_system_attributes(own: &[(&str, &str)]) -> Endpoint {
    let endpoint = Endpoint::default();
    endpoint.add_with("250", own);
    endpoint.state().messages[0].system = json!({
        "MessageDeduplicationId": "order-17", "MessageGroupId": "shop-1", "SequenceNumber": "18", "SenderId": "AIDA1",
        "AWSTraceHeader": TRACE,
    });
    endpoint
}

/// Applications may derive stored ids and fingerprints from all headers, in this order.
#[tokio::test(start_paused = true)]
async fn by_default_the_headers_are_those_of_version_0_1_4() {
    let packed = json!([["AWS.TraceHeader", TRACE]]).to_string();
    let endpoint = with_system_attributes(&[("Tenant", "7"), ("Message-Id", "a"), ("Inbox-Headers", &packed)]);
    let expected = [
        ("AWS.TraceHeader", TRACE),
        ("Message-Id", "a"),
        ("Tenant", "7"),
        ("Sqs-Message-Id", "sqs-1"),
    ];
    let got = fetch(&broker(&endpoint), 1).await.remove(0).message;
    assert_eq!(got.headers, Headers::from_iter(expected));

    let record = record(&endpoint.state().messages[0]);
    let in_lambda = read_lambda_record(&record, &IdSource::header(ID_HEADER)).unwrap();
    assert_eq!(in_lambda.headers, got.headers);
}

#[tokio::test(start_paused = true)]
async fn attributes_of_sqs_can_be_headers_that_describe_only_this_delivery() {
    let endpoint = with_system_attributes(&[]);
    let broker = broker(&endpoint)
        .system_attributes()
        .ids(IdSource::header("AWS.MessageDeduplicationId"));
    let got = fetch(&broker, 1).await.remove(0).message;
    assert_eq!((&*got.original_id, got.key()), ("order-17", None));
    let names = [
        "AWS.MessageGroupId",
        "AWS.SequenceNumber",
        "AWS.SenderId",
        "AWS.TraceHeader",
    ];
    assert_eq!(
        names.map(|name| got.headers.get(name).unwrap()),
        ["shop-1", "18", "AIDA1", TRACE]
    );

    publish(&SqsPublisher::new(endpoint.sqs(), URL).unwrap(), &[got]).await;
    let forwarded = fetch(&broker, 1).await.remove(0);
    let headers = forwarded.message.headers.to_json();
    assert!(forwarded.invalid.is_some() && !headers.contains("AWS."), "{headers}");
}

#[tokio::test(start_paused = true)]
async fn a_sampled_trace_of_x_ray_is_continued_unless_the_producer_has_its_own() {
    let derived = "00-67a1b2c30123456789abcdef01234567-89abcdef01234567-01";
    for (trace, own, expected) in [
        (TRACE, None, Some(derived)),
        (TRACE, Some(("traceparent", "00-1-2-01")), Some("00-1-2-01")),
        (TRACE, Some(("Traceparent", "00-1-2-01")), None),
        (&TRACE.replace("Sampled=1", "Sampled=0"), None, None),
        (&TRACE.replace("Parent", "Self"), None, None),
        (&TRACE.replace("67a1", "äö"), None, None),
    ] {
        let endpoint = Endpoint::default();
        endpoint.add_with("250", own.as_slice());
        endpoint.state().messages[0].system["AWSTraceHeader"] = trace.into();
        let broker = broker(&endpoint).system_attributes();
        let got = fetch(&broker, 1).await.remove(0).message;
        assert_eq!(got.headers.get("traceparent"), expected, "{trace}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_header_can_be_the_group_of_a_standard_destination() {
    async fn group(endpoint: &Endpoint, publisher: &impl Publisher, header: &str, value: &str) -> Option<String> {
        let mut sent = with_header("a", header, value);
        sent.headers.push(Message::KEY_HEADER, "customer-7");
        publish(publisher, &[sent]).await;
        let stored = endpoint.state().messages.remove(0);
        stored.system["MessageGroupId"].as_str().map(Into::into)
    }
    let aws = Endpoint::default();
    let plain = SqsPublisher::new(aws.sqs(), URL).unwrap();
    let fair = plain.clone().fair_by_header("Tenant");
    let topic = SnsPublisher::new(aws.sns(), ARN).unwrap().fair_by_header("Tenant");
    let fifo = fair.clone().route("orders.created", format!("{URL}.fifo")).unwrap();
    assert_eq!(group(&aws, &plain, "Tenant", "shop-1").await, None);
    assert_eq!(group(&aws, &fair, "Other", "shop-1").await, None);
    assert_eq!(group(&aws, &fair, "Tenant", "shop-1").await.unwrap(), "shop-1");
    assert_eq!(group(&aws, &fair, "Tenant", "Ink & Co").await.unwrap().len(), 64);
    assert_eq!(group(&aws, &topic, "Tenant", "shop-1").await.unwrap(), "shop-1");
    assert_eq!(group(&aws, &fifo, "Tenant", "shop-1").await.unwrap(), "customer-7");
}
