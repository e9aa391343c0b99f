//! Failures of the publisher.

use inbox_core::ErrorKind;
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};

use crate::mock;
use crate::support::{WAIT, publish};

#[tokio::test]
async fn outage_rejects_no_message() {
    let (cluster, mut topic) = mock(1);
    // Longer than the client waits for a missing topic.
    topic.config.set("message.timeout.ms", "3500");
    cluster.broker_down(1).unwrap();
    let (publisher, messages) = (topic.publisher(), [topic.message(0, "k", 1)]);
    let error = publish(&publisher, &messages).await.remove(0).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    cluster.broker_up(1).unwrap();
    WAIT.eventually("a confirmation", async || {
        publish(&publisher, &messages).await[0].is_ok()
    })
    .await;
}

#[tokio::test]
async fn publisher_works_again_after_a_fatal_error() {
    let (cluster, topic) = mock(1);
    let fatal = RDKafkaRespErr::RD_KAFKA_RESP_ERR_OUT_OF_ORDER_SEQUENCE_NUMBER;
    cluster.request_errors(RDKafkaApiKey::Produce, &[fatal]);
    let (publisher, messages) = (topic.publisher(), [topic.message(0, "k", 1)]);
    assert!(
        publish(&publisher, &messages)
            .await
            .remove(0)
            .unwrap_err()
            .is_retryable()
    );
    WAIT.eventually("a confirmation", async || {
        publish(&publisher, &messages).await[0].is_ok()
    })
    .await;
}

#[tokio::test]
async fn only_messages_that_can_never_be_sent_are_rejected() {
    let (_cluster, topic) = mock(1);
    let mut messages = [1, 2_000_000, 1].map(|size| topic.message(size, "k", size));
    messages[0].subject = "orders\0".into();
    let results = publish(&topic.publisher(), &messages).await.into_iter();
    let kinds: Vec<_> = results.map(|result| result.err().map(|error| error.kind())).collect();
    assert_eq!(
        kinds,
        [Some(ErrorKind::InvalidInput), Some(ErrorKind::InvalidInput), None]
    );
    assert_eq!(topic.offsets(0), (0, 1));
}
