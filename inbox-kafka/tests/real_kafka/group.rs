//! Rebalances, full buffers and crashes.

use std::time::Duration;

use inbox_consumer::{Broker, Consumer};
use inbox_core::{Error, ErrorKind, Inbox, MemoryInbox};
use inbox_kafka::Kafka;
use tokio::sync::{oneshot, watch};
use tokio::time::sleep;

use crate::protocols::{Protocol, concurrently, with_both_protocols};
use crate::support::{Topic, WAIT, ack, failure, fetch, numbers, progress, publish, receive};

/// 17 such messages fill the buffer.
const LARGE: usize = 500_000;

#[test]
fn member_stays_in_its_group_while_nothing_is_fetched() {
    with_both_protocols(async |protocol| {
        let mut topic = protocol.topic(1, &[]);
        protocol.limit_silence(&mut topic, "6000");
        topic.fill(0..30, LARGE).await;
        let broker = topic.broker();
        let first = receive(&broker, 1).await;
        sleep(Duration::from_secs(8)).await;
        assert_eq!(numbers(&receive(&broker, 29).await), (1..30).collect::<Vec<_>>());
        assert!(broker.is_current(&first[0].receipt));
    });
}

#[test]
fn paused_partition_that_comes_back_continues_and_ignores_old_receipts() {
    with_both_protocols(async |protocol| {
        let topic = protocol.topic(1, &[]);
        topic.fill(0..30, LARGE).await;
        let (broker, other) = protocol.owner_and_successor(&topic);
        let old = receive(&broker, 1).await.remove(0);
        // Long enough for the pause.
        sleep(Duration::from_millis(1_500)).await;
        fetch(&other, 1).await;
        WAIT.eventually("a rebalance", async || !broker.is_current(&old.receipt))
            .await;
        other.close().await.unwrap();

        // Each rebalance starts the partition again.
        let mut again = Vec::new();
        WAIT.eventually("all messages", async || {
            again.extend(fetch(&broker, 30).await);
            again.retain(|delivery| broker.is_current(&delivery.receipt));
            again.len() >= 30
        })
        .await;
        assert_eq!(numbers(&again), (0..30).collect::<Vec<_>>());
        assert!(ack(&broker, &old).await.is_err());
        broker.close().await.ok();
        assert_eq!(topic.offsets(0), (0, 30));
    });
}

#[test]
fn busy_partition_does_not_starve_a_paused_one() {
    with_both_protocols(async |protocol| {
        let (paused, busy) = (protocol.topic(1, &[]), protocol.topic(1, &[]));
        paused.fill(0..25, LARGE).await;
        let broker = Kafka::new(&paused.config, &[&paused.name, &busy.name]).unwrap();
        receive(&broker, 1).await;
        // Long enough for the pause.
        sleep(Duration::from_millis(1_500)).await;

        // The other topic gets a message for each one that is fetched, so it keeps the buffer full.
        let (publisher, more) = (busy.publisher(), [busy.message(100, "k", LARGE)]);
        receive(&broker, 3).await;
        WAIT.eventually("the last message of the paused partition", async || {
            publish(&publisher, &more).await;
            sleep(Duration::from_millis(50)).await;
            numbers(&fetch(&broker, 1).await) == [24]
        })
        .await;
    });
}

#[test]
fn revoked_partition_is_committed() {
    with_both_protocols(async |protocol| {
        let mut topic = protocol.topic(1, &[]);
        topic.config.set("auto.commit.interval.ms", "3600000");
        topic.fill(0..2, 1).await;
        let (broker, other) = protocol.owner_and_successor(&topic);
        ack(&broker, &receive(&broker, 2).await[0]).await.unwrap();
        let before = progress(&broker, |_| true).await;
        fetch(&other, 1).await;
        WAIT.eventually("the commit", async || topic.offsets(0) == (1, 2)).await;
        // With the classic protocol, it may have the partition again.
        let after = progress(&broker, |after| after.is_over || after.tenure != before.tenure).await;
        assert_eq!((before.floor, after.floor, after.since), (0, 1, Some(0)));
    });
}

#[test]
fn messages_that_wait_after_a_nack_have_limited_memory() {
    with_both_protocols(async |protocol| {
        let topic = protocol.topic(1, &[]);
        topic.fill(0..30, LARGE).await;
        let broker = topic.broker();
        let mut returned = Vec::new();
        WAIT.eventually("a full buffer", async || {
            let Some(delivery) = fetch(&broker, 1).await.pop() else {
                return returned.len() >= 17;
            };
            broker.nack(&delivery.receipt, Duration::MAX).await.unwrap();
            returned.push(delivery);
            false
        })
        .await;
        assert!(returned.len() < 25, "{} messages", returned.len());
        for delivery in &returned {
            ack(&broker, delivery).await.unwrap();
        }
        let rest = receive(&broker, 30 - returned.len()).await;
        assert_eq!(numbers(&rest), (returned.len()..30).collect::<Vec<_>>());
    });
}

#[test]
fn clean_restarts_make_no_suspects_and_crashes_only_a_few() {
    with_both_protocols(async |protocol| {
        let topic = protocol.topic(1, &[]);
        topic.fill(0..300, 1).await;
        for is_clean in [true, true, true, false, false] {
            let broker = topic.broker();
            assert!(!receive(&broker, 1).await[0].is_suspect);
            if is_clean {
                broker.close().await.unwrap();
            }
        }
        let deliveries = receive(&topic.broker(), 300).await;
        assert!(deliveries[0].is_suspect);
        assert!(deliveries[101..].iter().all(|delivery| !delivery.is_suspect));
    });
}

/// The classic protocol prefers the new process, and the new protocol the old one.
#[test]
fn second_process_with_an_instance_id_replaces_the_first_or_waits_for_it() {
    with_both_protocols(async |protocol| {
        let mut topic = protocol.topic(1, &[]);
        topic.config.set("group.instance.id", "worker");
        topic.fill(0..1, 1).await;
        let (first, second) = (topic.broker(), topic.broker());
        receive(&first, 1).await;
        if protocol == Protocol::Classic {
            fetch(&second, 0).await;
            let error = failure(&first, |error| !error.is_retryable()).await;
            assert_eq!(error.kind(), ErrorKind::Broker, "{error}");
        } else {
            failure(&second, |error| error.to_string().contains("group.instance.id")).await;
            for _ in 0..16 {
                assert!(second.fetch(1).await.unwrap_err().is_retryable());
            }
            drop(first);
        }
        assert_eq!(numbers(&receive(&second, 1).await), [0]);
    });
}

#[test]
fn member_without_partitions_has_no_outage() {
    with_both_protocols(async |protocol| {
        let topic = protocol.topic(1, &[]);
        topic.fill(0..1, 1).await;
        let members = [topic.broker(), topic.broker()];
        for member in &members {
            WAIT.eventually("an empty answer", async || {
                member.fetch(1).await.is_ok_and(|all| all.is_empty())
            })
            .await;
        }
    });
}

#[test]
fn member_without_partitions_reports_an_outage_while_nobody_works_on_the_messages() {
    with_both_protocols(async |protocol| {
        let mut topic = protocol.topic(1, &[]);
        topic.fill(0..3, 1).await;
        // The classic protocol then leaves the partition with its owner too.
        if protocol == Protocol::Classic {
            topic.config.set("partition.assignment.strategy", "cooperative-sticky");
        }
        let owner = topic.broker();
        let deliveries = receive(&owner, 3).await;
        protocol.limit_silence(&mut topic, "6000");
        let other = topic.broker();
        let error = failure(&other, |error| error.to_string().contains("has not advanced")).await;
        assert!(
            error.is_retryable() && error.to_string().contains(&topic.name),
            "{error}"
        );

        assert!(owner.is_current(&deliveries[0].receipt));
        owner.close().await.unwrap();
        assert_eq!(numbers(&receive(&other, 3).await), [0, 1, 2]);
    });
}

#[test]
fn keys_stay_in_order_across_rebalances() {
    let kinds = [
        (Protocol::Classic, "partition.assignment.strategy", "range"),
        (Protocol::Classic, "partition.assignment.strategy", "cooperative-sticky"),
        (Protocol::Consumer, "group.remote.assignor", "uniform"),
    ];
    concurrently(kinds, async |(protocol, setting, value)| {
        let mut topic = protocol.topic(4, &[]);
        topic.config.set(setting, value);
        keys_stay_in_order(topic).await;
    });
}

/// Each member joins while the previous one is busy, which then stops or crashes. Some messages need a retry.
async fn keys_stay_in_order(topic: Topic) {
    let inbox = Inbox::new(MemoryInbox::with_state(Vec::<usize>::new()), "billing").unwrap();
    let processed = || inbox.store().state(Vec::len);
    let mut published = 0;
    let mut previous = None;
    for round in 0..4 {
        let (stop, stopped) = oneshot::channel::<()>();
        let (note_delivery, has_partition) = watch::channel(false);
        let consumer = Consumer::new(topic.broker(), inbox.clone())
            .concurrency(4)
            .prefetch(50)
            .backoff(Duration::from_millis(20), Duration::from_millis(20))
            .until(async { stopped.await.unwrap_or_default() });
        let member = tokio::spawn(consumer.run(async move |tx, message| {
            // Only messages from the store have a token.
            note_delivery.send_modify(|has_partition| *has_partition |= message.token == 0);
            let number: usize = message.original_id.parse().unwrap();
            sleep(Duration::from_millis(5 + number as u64 % 17)).await;
            if number % 97 == 96 && message.attempt == 1 {
                return Err(Error::transient("not yet"));
            }
            tx.apply(move |seen| seen.push(number));
            Ok(())
        }));
        WAIT.eventually("work for the new member", async || {
            if published < processed() + 100 {
                topic.fill(published..published + 100, 1).await;
                published += 100;
            }
            *has_partition.borrow()
        })
        .await;
        match previous.replace((stop, member)) {
            Some((_, member)) if round == 2 => member.abort(),
            Some((stop, member)) => {
                drop(stop);
                member.await.unwrap().unwrap();
            }
            None => {}
        }
    }
    WAIT.eventually("all messages", async || processed() >= published).await;
    let seen = inbox.store().state(Clone::clone);
    for key in 0..10 {
        let of_key: Vec<usize> = seen.iter().copied().filter(|number| number % 10 == key).collect();
        assert_eq!(of_key, (key..published).step_by(10).collect::<Vec<_>>());
    }
    let has_no_lag = |(committed, end)| committed == end;
    WAIT.eventually("no lag", async || {
        (0..4).all(|partition| has_no_lag(topic.offsets(partition)))
    })
    .await;
}
