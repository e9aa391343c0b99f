//! Messages from Kafka's own producer.

use std::collections::BTreeMap;

use inbox_consumer::{Consumer, IdSource};
use inbox_core::{Error, Inbox, MemoryInbox, Message};
use inbox_test_servers::Kafka;

use crate::protocols::{Protocol, with_both_protocols};
use crate::server::SERVER;
use crate::support::{WAIT, publish, receive};

#[test]
fn transactions_on_a_compacted_topic_give_the_right_total_and_no_lag() {
    with_both_protocols(async |protocol| {
        let topic = protocol.topic(
            3,
            &[
                ("cleanup.policy", "compact"),
                ("segment.ms", "100"),
                ("min.cleanable.dirty.ratio", "0"),
            ],
        );
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/real_kafka/Balances.java");
        let output = Kafka::java()
            .args([source, &SERVER.address(), &topic.name])
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

        let inbox = Inbox::new(MemoryInbox::with_state(Vec::<Message>::new()), "billing").unwrap();
        let consumer = Consumer::new(topic.broker().ids(IdSource::cloud_events()), inbox.clone());
        tokio::spawn(consumer.in_order_of_keys().concurrency(4).run(async |tx, message| {
            let message = message.clone();
            tx.apply(move |seen| seen.push(message));
            Ok::<_, Error>(())
        }));
        let has_no_lag = |(committed, end)| committed == end;
        WAIT.eventually("no lag", async || {
            (0..3).all(|partition| has_no_lag(topic.offsets(partition)))
        })
        .await;

        let seen = inbox.store().state(Clone::clone);
        let balances = seen.iter().filter(|message| !message.is_tombstone());
        let cents = balances.map(|message| String::from_utf8_lossy(&message.payload).parse::<u64>().unwrap());
        assert_eq!((seen.len(), cents.sum()), (150, 50 + 40 * 10 + 50 * 100_u64));
        assert_publisher_chooses_the_same_partitions(protocol, seen).await;
    });
}

async fn assert_publisher_chooses_the_same_partitions(protocol: Protocol, mut messages: Vec<Message>) {
    let copy = protocol.topic(3, &[]);
    for message in &mut messages {
        message.subject.clone_from(&copy.name);
    }
    assert!(publish(&copy.publisher(), &messages).await.iter().all(Result::is_ok));
    let partition = |message: &Message| {
        (
            message.ordering_key(),
            message.origin.split('/').nth(1).map(String::from),
        )
    };
    let ours = receive(&copy.broker(), messages.len()).await;
    let ours: BTreeMap<_, _> = ours.iter().map(|delivery| partition(&delivery.message)).collect();
    assert_eq!(ours, messages.iter().map(partition).collect());
}
