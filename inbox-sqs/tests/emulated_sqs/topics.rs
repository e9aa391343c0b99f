//! From the publisher for topics, through a subscription, to the consumer.

use inbox_consumer::IdSource;
use inbox_core::ErrorKind;
use inbox_sqs::{SNS_ID_HEADER, SnsPublisher, Sqs};
use inbox_test_servers::{Moto, unique_name};

use crate::aws;
use crate::support::{FIFO, STANDARD, assert_arrive_unchanged, awkward_messages, message, publish, receive, relay};

const RAW: bool = true;
const WRAPPED: bool = false;

async fn subscription(ending: &str, is_raw: bool) -> (SnsPublisher, Sqs) {
    let (port, name) = (Moto::shared().port(), unique_name() + ending);
    let (topic, queue) = aws::create_subscription(port, &name, is_raw).await.unwrap();
    let publisher = SnsPublisher::new(aws::sns(port), topic).unwrap();
    (publisher, Sqs::new(aws::sqs(port), queue).unwrap())
}

#[tokio::test]
async fn any_payload_headers_and_key_arrive_unchanged() {
    for (ending, is_raw) in [(STANDARD, RAW), (STANDARD, WRAPPED), (FIFO, RAW), (FIFO, WRAPPED)] {
        let ((publisher, broker), mut sent) = (subscription(ending, is_raw).await, awkward_messages());
        // moto fails at the raw delivery of a binary attribute, so the scripted endpoint tests that.
        let with_binary = ["many", "odd", "binary key", "empty key"];
        sent.retain(|message| !is_raw || !with_binary.contains(&&*message.original_id));
        publish(&publisher, &sent).await;
        assert_arrive_unchanged(&if is_raw { broker } else { broker.unwrap_sns() }, &sent).await;
    }
}

#[tokio::test]
async fn an_envelope_without_the_option_is_a_dead_letter_that_names_it() {
    let (publisher, broker) = subscription(STANDARD, WRAPPED).await;
    publish(&publisher, &[message("a", "250")]).await;
    let error = receive(&broker, 1).await.remove(0).invalid.unwrap();
    assert!(error.to_string().contains("Sqs::unwrap_sns"), "{error}");
}

#[tokio::test]
async fn the_option_without_an_envelope_makes_a_dead_letter_that_can_be_retried() {
    let (publisher, broker) = subscription(STANDARD, RAW).await;
    publish(&publisher, &[message("a", [0xff])]).await;
    let got = receive(&broker.unwrap_sns(), 1).await.remove(0);
    assert!(got.invalid.unwrap().to_string().contains("not in an envelope"));
    assert_eq!((&*got.message.original_id, got.message.payload), ("a", vec![0xff]));
}

#[tokio::test]
async fn a_payload_that_looks_like_an_envelope_is_not_unwrapped() {
    let (publisher, broker) = subscription(STANDARD, RAW).await;
    let sent = [message(
        "a",
        r#"{"Type":"Notification","MessageId":"1","TopicArn":"t","Message":"250"}"#,
    )];
    publish(&publisher, &sent).await;
    assert_arrive_unchanged(&broker, &sent).await;
}

#[tokio::test]
async fn the_id_of_sns_can_be_chosen() {
    let port = Moto::shared().port();
    let (topic, queue) = aws::create_subscription(port, &unique_name(), WRAPPED).await.unwrap();
    let request = aws::sns(port)
        .publish()
        .topic_arn(&topic)
        .subject("An order")
        .message("250");
    let id = request.send().await.unwrap().message_id.unwrap();
    let broker = Sqs::new(aws::sqs(port), queue).unwrap().unwrap_sns();
    let got = receive(&broker.ids(IdSource::header(SNS_ID_HEADER)), 1)
        .await
        .remove(0)
        .message;
    assert_eq!((&got.original_id, &*got.payload), (&id, &b"250"[..]));
    assert_eq!(got.headers.get("Sns-Topic-Arn"), Some(&*topic));
    assert_eq!(got.headers.get("Sns-Subject"), Some("An order"));
}

#[tokio::test]
async fn a_message_above_the_limit_of_the_topic_is_rejected_alone() {
    let (publisher, broker) = subscription(STANDARD, RAW).await;
    let sent = [message("a", "1"), message("b", vec![b'x'; 300_000])];
    let results = relay(&publisher, &sent.each_ref()).await;
    let [Ok(()), Err(error)] = &results[..] else {
        panic!("{results:?}");
    };
    assert_eq!(error.kind(), ErrorKind::InvalidInput, "{error:#}");
    assert!(error.to_string().contains("MaximumMessageSize"), "{error}");
    assert_arrive_unchanged(&broker, &sent[..1]).await;
}
