//! Topics that are missing, or that refuse messages.

use inbox_core::{ErrorKind, Headers};

use crate::server::{SERVER, topic};
use crate::support::{Topic, failure, numbers, publish, receive};

#[tokio::test]
async fn message_that_the_topic_refuses_does_not_take_its_batch_with_it() {
    let mut topic = topic(1, &[("max.message.bytes", "2000"), ("cleanup.policy", "compact")]);
    topic.config.set("linger.ms", "100");
    let publisher = topic.publisher();
    let mut without_key = topic.message(9, "", 1);
    without_key.headers = Headers::new();
    for (first, refused) in [(0, topic.message(9, "k", 5_000)), (2, without_key)] {
        let batch = [topic.message(first, "a", 1), refused, topic.message(first + 1, "b", 1)];
        let results = publish(&publisher, &batch).await;
        assert!(
            matches!(&results[..], [Ok(()), Err(error), Ok(())] if error.kind() == ErrorKind::InvalidInput),
            "{results:?}"
        );
    }
    let mut stored = numbers(&receive(&topic.broker(), 4).await);
    stored.sort_unstable();
    assert_eq!(stored, [0, 1, 2, 3]);
}

#[tokio::test]
async fn missing_topic_is_reported_and_works_once_it_exists() {
    let mut topic = Topic::at(&SERVER.address());
    let (publisher, messages) = (topic.publisher(), [topic.message(0, "k", 1)]);
    let error = publish(&publisher, &messages).await.remove(0).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput, "{error:#}");
    topic.config.set("topic.metadata.refresh.interval.ms", "500");
    let broker = topic.broker();
    failure(&broker, |error| error.to_string().contains("create the topic")).await;

    SERVER.create_topic(&topic.name, 1, &[]);
    publish(&publisher, &messages).await.remove(0).unwrap();
    assert_eq!(numbers(&receive(&broker, 1).await), [0]);
}
