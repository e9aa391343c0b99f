//! Commits, fetches and outages.

use std::time::{Duration, Instant};

use inbox_consumer::{Broker, FetchLimit};
use inbox_core::Error;
use inbox_kafka::Kafka;
use rdkafka::mocking::{MockCluster, MockCoordinator};
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};
use tokio::time::timeout;

use crate::mock;
use crate::support::{Topic, WAIT, ack, failure, fetch, numbers, progress, receive};

#[tokio::test]
async fn new_group_starts_at_the_beginning_and_commits_up_to_the_first_unfinished_message() {
    let (cluster, topic) = mock(1);
    topic.fill(0..8, 1).await;
    let broker = topic.broker();
    let deliveries = receive(&broker, 5).await;
    assert_eq!(numbers(&deliveries), [0, 1, 2, 3, 4]);

    // A commit that fails is repeated.
    let refusal = RDKafkaRespErr::RD_KAFKA_RESP_ERR_INVALID_COMMIT_OFFSET_SIZE;
    cluster.request_errors(RDKafkaApiKey::OffsetCommit, &[refusal]);
    broker.nack(&deliveries[2].receipt, Duration::MAX).await.unwrap();
    for index in [4, 1, 3, 0] {
        ack(&broker, &deliveries[index]).await.unwrap();
    }
    WAIT.eventually("a commit", async || topic.offsets(0) == (2, 8)).await;

    ack(&broker, &deliveries[2]).await.unwrap();
    broker.close().await.unwrap();
    assert_eq!(topic.offsets(0), (5, 8));
    assert!(!broker.fetch(1).await.unwrap_err().is_retryable());
}

#[tokio::test]
async fn only_a_mark_for_the_committed_offset_vouches_for_earlier_messages() {
    let (_cluster, mut topic) = mock(1);
    topic.fill(0..8, 1).await;
    let rows = [
        ("inbox-since:2..5", 2, false),
        ("inbox-since:2..5 inbox-running:6", 2, true),
        // Of an older version, of a tool, and of one that keeps the metadata.
        ("inbox-running:6", 5, true),
        ("", 5, false),
        ("inbox-since:2..3", 5, false),
    ];
    let mut brokers = Vec::new();
    for (group, (metadata, ..)) in rows.iter().enumerate() {
        topic.config.set("group.id", group.to_string());
        topic.move_to(5, metadata).await;
        let broker = topic.broker();
        // Begins to join, which takes seconds here.
        timeout(Duration::ZERO, broker.fetch(0)).await.ok();
        brokers.push(broker);
    }
    for (broker, (metadata, since, is_suspect)) in brokers.iter().zip(rows) {
        let delivery = receive(broker, 1).await.remove(0);
        let found = progress(broker, |_| true).await;
        assert_eq!(
            (found.since, delivery.is_suspect),
            (Some(since), is_suspect),
            "{metadata}"
        );
        assert_eq!((found.floor, found.shared_until, found.delivered_until), (5, 5, 6));
    }
}

#[tokio::test]
async fn floor_is_what_kafka_has_confirmed() {
    let (cluster, topic) = mock(1);
    topic.fill(0..2, 1).await;
    let broker = topic.broker();
    let deliveries = receive(&broker, 2).await;
    ack(&broker, &deliveries[0]).await.unwrap();
    progress(&broker, |progress| progress.floor == 1).await;

    let refusal = RDKafkaRespErr::RD_KAFKA_RESP_ERR_TOPIC_AUTHORIZATION_FAILED;
    cluster.request_errors(RDKafkaApiKey::OffsetCommit, &[refusal; 1_000]);
    ack(&broker, &deliveries[1]).await.unwrap();
    broker.close().await.unwrap_err();
    let last = progress(&broker, |_| true).await;
    assert_eq!((last.floor, last.delivered_until, last.is_over), (1, 2, true));
}

#[tokio::test]
async fn fetches_limit_their_bytes_and_take_turns_among_partitions() {
    let (_cluster, topic) = mock(2);
    topic.fill(0..20, 1_000).await;
    let broker = topic.broker();
    // After this, all messages are certain to be buffered.
    for delivery in receive(&broker, 20).await {
        broker.nack(&delivery.receipt, Duration::ZERO).await.unwrap();
    }
    let one = broker.fetch_within(FetchLimit::new(10, 1)).await.unwrap();
    let two = broker.fetch_within(FetchLimit::new(10, 2_500)).await.unwrap();
    assert_eq!((one.len(), two.len(), one[0].deliveries), (1, 2, 2));
    let [first, second] = [&one, &two].map(|fetched| fetched[0].message.origin.split('/').nth(1));
    assert_ne!(first, second);
    let both = broker.fetch(2).await.unwrap();
    let [first, second] = [0, 1].map(|index| both[index].message.origin.split('/').nth(1));
    assert_ne!(first, second);
}

#[tokio::test]
async fn quiet_topic_does_not_wait_behind_the_lag_of_another() {
    // Much more than the buffer holds, so most of it is in the client's queue.
    const LAG: usize = 20_000;
    let (cluster, busy) = mock(2);
    let quiet = Topic::at(&cluster.bootstrap_servers());
    cluster.create_topic(&quiet.name, 1, 1).unwrap();
    busy.fill(0..LAG, 1).await;
    let broker = Kafka::new(&busy.config, &[&busy.name, &quiet.name]).unwrap();
    let mut received = numbers(&receive(&broker, 1).await);

    // The second time, the busy partitions are paused already.
    for number in [LAG, LAG + 1] {
        quiet.fill(number..=number, 1).await;
        // Each turn takes 10 ms, so there is not enough patience for the whole lag.
        WAIT.eventually("the quiet topic's message", async || {
            received.extend(numbers(&fetch(&broker, 1).await));
            received.last() == Some(&number)
        })
        .await;
    }

    // The pauses have lost, repeated and reordered nothing.
    received.extend(numbers(&receive(&broker, LAG + 2 - received.len()).await));
    for key in 0..10 {
        let of_key = received
            .iter()
            .copied()
            .filter(|number| *number < LAG && number % 10 == key);
        assert!(of_key.eq((key..LAG).step_by(10)), "key {key}");
    }
}

#[tokio::test]
async fn outage_is_retryable_and_does_not_block_a_drop() {
    let (cluster, topic) = mock(1);
    topic.fill(0..1, 1).await;
    cluster.broker_down(1).unwrap();
    let broker = topic.broker();
    failure(&broker, Error::is_retryable).await;
    for _ in 0..4 {
        assert!(broker.fetch(1).await.unwrap_err().is_retryable());
    }
    cluster.broker_up(1).unwrap();
    let deliveries = receive(&broker, 1).await;
    WAIT.eventually("the end of the outage", async || broker.fetch(1).await.is_ok())
        .await;

    cluster.broker_down(1).unwrap();
    ack(&broker, &deliveries[0]).await.unwrap();
    let start = Instant::now();
    drop(broker);
    assert!(
        start.elapsed() < Duration::from_secs(20),
        "it waited for the session to end"
    );
}

#[tokio::test]
async fn partition_without_a_leader_is_an_outage_until_it_has_a_new_one() {
    inbox_kafka::init_openssl();
    let cluster = MockCluster::new(2).unwrap();
    let topic = Topic::at(&cluster.bootstrap_servers());
    cluster.create_topic(&topic.name, 1, 2).unwrap();
    cluster
        .coordinator(MockCoordinator::Group(topic.name.clone()), 1)
        .unwrap();
    cluster.partition_leader(&topic.name, 0, Some(2)).unwrap();
    topic.fill(0..1, 1).await;
    let broker = topic.broker();
    receive(&broker, 1).await;
    cluster.broker_down(2).unwrap();
    failure(&broker, |error| error.to_string().contains("partitions")).await;

    // A read of the log does not wait for a leader.
    cluster.partition_leader(&topic.name, 0, None).unwrap();
    let (log, partition) = (broker.log().unwrap(), format!("{}/0", topic.name));
    let read = async || log.read(&partition, 0..1, FetchLimit::new(1, 1)).await;
    WAIT.eventually("the cause", async || {
        read().await.unwrap_err().to_string().contains("LeaderNotAvailable")
    })
    .await;

    cluster.partition_leader(&topic.name, 0, Some(1)).unwrap();
    WAIT.eventually("the message", async || {
        read().await.is_ok_and(|excerpt| numbers(&excerpt.messages) == [0])
    })
    .await;
    WAIT.eventually("the end of the outage", async || broker.fetch(1).await.is_ok())
        .await;
}

#[tokio::test]
async fn fetches_report_that_commits_are_refused() {
    let (cluster, topic) = mock(1);
    topic.fill(0..1, 1).await;
    let refusal = RDKafkaRespErr::RD_KAFKA_RESP_ERR_TOPIC_AUTHORIZATION_FAILED;
    cluster.request_errors(RDKafkaApiKey::OffsetCommit, &[refusal; 1_000]);
    let broker = topic.broker();
    failure(&broker, |error| error.to_string().contains("cannot commit")).await;
    cluster.clear_request_errors(RDKafkaApiKey::OffsetCommit);
    assert_eq!(numbers(&receive(&broker, 1).await), [0]);
}

/// The client never starts such a partition, but stays in the group, and Kafka accepts its commits.
#[tokio::test]
async fn partition_is_read_although_the_coordinator_has_refused_the_request_for_its_offset() {
    let (cluster, mut topic) = mock(1);
    // The mock cluster waits this long for a member that has left.
    topic.config.set("session.timeout.ms", "3000");
    topic.fill(0..1, 1).await;
    let refusal = RDKafkaRespErr::RD_KAFKA_RESP_ERR_GROUP_ID_NOT_FOUND;
    cluster.request_errors(RDKafkaApiKey::OffsetFetch, &[refusal]);
    receive(&topic.broker(), 1).await;
}
