//! Revokes each permission that the consumer and the publisher need.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use inbox_consumer::{Broker, Consumer, ConsumerCounts, FetchLimit, Outbox};
use inbox_core::{Error, ErrorKind, Inbox, MemoryInbox, NewMessage, Result};
use inbox_kafka::{Kafka, KafkaPublisher};
use inbox_test_servers::KafkaOperation::{self, DescribeGroup, DescribeTopic, ReadGroup, ReadTopic, WriteTopic};
use inbox_test_servers::KafkaPermission;
use rdkafka::ClientConfig;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::monitoring::has_outage;
use crate::protocols::{Protocol, concurrently, with_both_protocols};
use crate::server::{SERVER, USERS, log_in};
use crate::support::{Topic, WAIT, failure, numbers, receive};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum When {
    BeforeTheStart,
    WhileRunning,
}

/// A new user, and the topic and group to which its permissions apply.
struct User {
    name: String,
    topic: Topic,
    config: ClientConfig,
}

impl User {
    fn new(protocol: Protocol, operations: &[KafkaOperation]) -> Self {
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        assert!(number < USERS);
        let (name, topic) = (format!("user{number}"), protocol.topic(1, &[]));
        let mut config = topic.config.clone();
        log_in(&mut config, &name).set("topic.metadata.refresh.interval.ms", "1000");
        let user = Self { name, topic, config };
        user.permit(operations, true);
        user
    }

    fn permit(&self, operations: &[KafkaOperation], is_granted: bool) {
        let (user, name) = (&*self.name, &*self.topic.name);
        for &operation in operations {
            SERVER.permit(KafkaPermission { user, operation, name }, is_granted);
        }
    }

    fn broker(&self) -> Kafka {
        Kafka::new(&self.config, &[&self.topic.name]).unwrap()
    }
}

/// Returns the error if `run` ends. Otherwise, checks that the gauge stays up for longer than an error alone keeps it.
async fn stop_or_outage(run: &mut JoinHandle<Result<ConsumerCounts>>, group: &str) -> Option<Error> {
    WAIT.eventually("a stop or an outage", async || run.is_finished() || has_outage(group))
        .await;
    for _ in 0..32 {
        let is_up = has_outage(group);
        sleep(Duration::from_millis(250)).await;
        if run.is_finished() {
            return Some(run.await.unwrap().unwrap_err());
        }
        assert!(is_up, "the gauge fell before the repair");
    }
    None
}

#[test]
fn consumer_without_a_permission_stops_with_the_cause_or_waits_for_the_repair() {
    let revocations: [&[_]; 4] = [
        &[ReadTopic],
        &[ReadTopic, DescribeTopic],
        &[ReadGroup],
        &[ReadGroup, DescribeGroup],
    ];
    let times = [When::BeforeTheStart, When::WhileRunning];
    let rows = revocations
        .into_iter()
        .flat_map(|revoked| times.map(|when| (revoked, when)));
    let rows = rows.flat_map(|row| Protocol::BOTH.map(|protocol| (row, protocol)));
    concurrently(rows, async |((revoked, when), protocol)| {
        let user = User::new(protocol, &[DescribeTopic, ReadTopic, DescribeGroup, ReadGroup]);
        let group = &user.topic.name;
        let inbox = Inbox::new(MemoryInbox::with_state(0), group.as_str()).unwrap();
        let processed = || inbox.store().state(|count| *count);
        user.topic.fill(0..1, 1).await;
        user.permit(revoked, when == When::WhileRunning);
        let mut run = tokio::spawn(Consumer::new(user.broker(), inbox.clone()).run(async |tx, _| {
            tx.apply(|count| *count += 1);
            Ok::<_, Error>(())
        }));
        if when == When::WhileRunning {
            // Then it is idle, so that no commit shows the change.
            let is_idle = async || user.topic.offsets(0) == (1, 1) && !has_outage(group);
            WAIT.eventually("the first commit", is_idle).await;
            user.permit(revoked, false);
        }

        if let Some(error) = stop_or_outage(&mut run, group).await {
            assert_eq!(
                (when, error.kind()),
                (When::BeforeTheStart, ErrorKind::Denied),
                "{error:#}"
            );
            assert!(format!("{error:#}").contains("`Read`"), "{error:#}");
            return;
        }
        user.permit(revoked, true);
        WAIT.eventually("the end of the outage", async || !has_outage(group))
            .await;
        user.topic.fill(1..2, 1).await;
        WAIT.eventually("both messages", async || processed() == 2 && !has_outage(group))
            .await;
    });
}

#[test]
fn each_fetch_names_the_missing_permission_although_the_topic_is_empty() {
    with_both_protocols(async |protocol| {
        let user = User::new(protocol, &[DescribeTopic, ReadGroup]);
        let broker = user.broker();
        let is_explained = |error: &Error| error.is_retryable() && error.to_string().contains("`Read`");
        failure(&broker, is_explained).await;
        for _ in 0..30 {
            let error = broker.fetch(1).await.unwrap_err();
            assert!(is_explained(&error), "{error:#}");
        }
        user.permit(&[ReadTopic], true);
        WAIT.eventually("the end of the outage", async || broker.fetch(1).await.is_ok())
            .await;
    });
}

#[tokio::test]
async fn log_needs_only_the_permissions_of_the_consumer() {
    let user = User::new(Protocol::Classic, &[DescribeTopic, ReadGroup]);
    user.topic.fill(0..1, 1).await;
    let (log, partition) = (user.broker().log().unwrap(), format!("{}/0", user.topic.name));
    let read = async || log.read(&partition, 0..1, FetchLimit::new(1, 1)).await;
    WAIT.eventually("the cause", async || {
        let error = read().await.unwrap_err();
        assert!(error.is_retryable(), "{error:#}");
        error.to_string().contains("`Read`")
    })
    .await;
    user.permit(&[ReadTopic], true);
    user.permit(&[DescribeTopic], false);
    WAIT.eventually("the message", async || {
        read().await.is_ok_and(|excerpt| numbers(&excerpt.messages) == [0])
    })
    .await;
}

#[test]
fn relay_without_a_permission_waits_for_the_repair() {
    let revocations: [&[_]; 2] = [&[WriteTopic], &[WriteTopic, DescribeTopic]];
    let times = [When::BeforeTheStart, When::WhileRunning];
    let rows = revocations
        .into_iter()
        .flat_map(|revoked| times.map(|when| (revoked, when)));
    concurrently(rows, async |(revoked, when)| {
        let user = User::new(Protocol::Classic, &[DescribeTopic, WriteTopic]);
        let inbox = Inbox::new(MemoryInbox::new(), user.topic.name.as_str()).unwrap();
        let outbox = Outbox::new(&inbox).unwrap();
        let group = outbox.inbox().group().as_str();
        let send = async |number| {
            let message = user.topic.message(number, "k", 1);
            let (id, outgoing) = (message.id, NewMessage::from(message));
            let sent = inbox.process(id, async |tx| outbox.send(tx, outgoing.clone()).await.map(drop));
            sent.await.map(drop).unwrap();
        };
        user.permit(revoked, when == When::WhileRunning);
        let mut run = tokio::spawn(outbox.relay(KafkaPublisher::new(&user.config).unwrap()).run());
        send(0).await;
        if when == When::WhileRunning {
            WAIT.eventually("the first message", async || {
                user.topic.offsets(0).1 == 1 && !has_outage(group)
            })
            .await;
            user.permit(revoked, false);
        }
        send(1).await;

        let stop = stop_or_outage(&mut run, group).await;
        assert!(stop.is_none(), "{stop:?}");
        user.permit(revoked, true);
        let mut stored = numbers(&receive(&user.topic.broker(), 2).await);
        stored.sort_unstable();
        assert_eq!(stored, [0, 1]);
        WAIT.eventually("the end of the outage", async || !has_outage(group))
            .await;
    });
}
