//! Tests of successful processing, and of the ways in which applications call the consumer.

use std::sync::Arc;
use std::time::Duration;

use inbox_consumer::{Broker, BrokerEvent, Consumer, MemoryBroker};
use inbox_core::{BoxError, Headers, Inbox, MemoryInbox, Message, PendingState};

use crate::store::{Setup, handle, write};

#[tokio::test(start_paused = true)]
async fn messages_are_processed_once_and_acknowledged_after_the_commit() {
    for (batch, concurrency) in [(1, 1), (10, 1), (1, 4), (3, 2)] {
        let setup = Setup::new();
        setup.publish(["one", "two", "one", "three"]);
        let consumer = setup.consumer().batch(batch).concurrency(concurrency);
        let counts = consumer.run(handle).await.unwrap();
        assert_eq!((counts.processed, counts.duplicates), (3, 1), "{counts:?}");
        let mut effects = setup.store().effects();
        effects.sort();
        assert_eq!(effects, ["one", "three", "two"]);
        let acked = |event: &&(usize, BrokerEvent)| event.1 == BrokerEvent::Acked;
        assert_eq!(setup.broker.events().iter().filter(acked).count(), 4);
    }
}

#[tokio::test(start_paused = true)]
async fn message_without_an_id_becomes_a_dead_letter() {
    let setup = Setup::new();
    setup.broker.publish_with_headers("orders", Headers::new(), "lost");
    setup.publish(["one"]);
    let counts = setup.consumer().run(handle).await.unwrap();
    assert_eq!((counts.processed, counts.dead), (1, 1), "{counts:?}");
    let dead = setup.inbox.list_pending(PendingState::Dead, None, 10).await.unwrap();
    assert!(dead[0].error.contains("missing message id"), "{}", dead[0].error);
    let dead = setup.inbox.find_pending(dead[0].message.id).await.unwrap().unwrap();
    assert_eq!(
        (&*dead.message.payload, &*dead.message.origin),
        (&b"lost"[..], "message 0")
    );

    // Handlers often write the id into their tables, so it is never blank.
    assert!(setup.inbox.retry_checked(dead.message.id).await.unwrap());
    let consumer = setup.consumer();
    let run = consumer.run(async |tx, message| {
        let id = message.original_id.clone();
        tx.apply(move |effects| effects.push(id));
        Ok::<_, BoxError>(())
    });
    run.await.unwrap();
    assert_eq!(setup.store().effects(), ["one", &*dead.message.id.to_string()]);
}

#[tokio::test]
async fn memory_broker_accepts_any_duration() {
    let broker = MemoryBroker::with_ack_deadline(Duration::MAX);
    broker.publish("orders", "one", "");
    let delivery = broker.fetch(1).await.unwrap().remove(0);
    broker.nack(&delivery.receipt, Duration::MAX).await.unwrap();
    assert!(broker.fetch(1).await.unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn counts_can_be_read_while_the_consumer_runs() {
    let setup = Setup::new();
    setup.publish(["one", "two"]);
    let consumer = setup.consumer();
    let counts = consumer.counts();
    let seen = counts.clone();
    let total = consumer
        .run(async move |_tx, message| {
            if message.payload == b"two" {
                assert_eq!(seen.get().processed, 1);
            }
            Ok::<_, BoxError>(())
        })
        .await;
    assert_eq!(counts.get(), total.unwrap());
    assert_eq!(counts.get().processed, 2);
}

async fn look_up(message: &Message) -> Result<usize, BoxError> {
    tokio::task::yield_now().await;
    Ok(message.payload.len())
}

/// Checks that typical calls compile: in spawned tasks, with closures that capture variables, and with functions.
#[tokio::test]
async fn spawned_consumers_accept_closures_and_functions() {
    let broker = MemoryBroker::new();
    broker.publish("orders", "a", "250");
    let inbox = Inbox::new(MemoryInbox::with_state(0), "billing").unwrap();
    let client = Arc::new(String::from("client"));
    let consumer = |group: &str| {
        let drained = broker.clone();
        let inbox = inbox.for_group(group).unwrap();
        // Each group receives the message.
        broker.publish("orders", "a", "250");
        Consumer::new(broker.clone(), inbox).until(async move { drained.drained().await })
    };
    for task in [
        tokio::spawn({
            let (consumer, client) = (consumer("closure"), Arc::clone(&client));
            consumer.run(async move |tx, message| {
                let cents = (client.len() + message.payload.len()) as u64;
                tokio::task::yield_now().await;
                tx.apply(move |total| *total += cents);
                Ok::<_, BoxError>(())
            })
        }),
        tokio::spawn({
            let (consumer, client) = (consumer("prepared"), Arc::clone(&client));
            let prepared =
                consumer.prepare(async move |message| Ok::<_, BoxError>(client.len() + look_up(message).await?));
            prepared.run(async |tx, _message, &cents| {
                tx.apply(move |total| *total += cents as u64);
                Ok::<_, BoxError>(())
            })
        }),
        tokio::spawn(
            consumer("functions")
                .prepare(look_up)
                .run(async |tx, _message, &cents| {
                    tx.apply(move |total| *total += cents as u64);
                    Ok::<_, BoxError>(())
                }),
        ),
    ] {
        task.await.unwrap().unwrap();
    }
    assert!(inbox.store().state(|total| *total) > 0);
}

#[tokio::test(start_paused = true)]
async fn handler_receives_the_result_of_the_step_before_the_transaction() {
    let setup = Setup::new();
    setup.publish(["one", "bad look-up", "three"]);
    let prepare = async |message: &Message| match &*message.payload {
        b"bad look-up" if message.attempt < 3 => Err("not found"),
        payload => Ok(payload.len()),
    };
    let counts = setup
        .consumer()
        .batch(3)
        .prepare(prepare)
        .run(async |tx, message, length| {
            assert_eq!(*length, message.payload.len());
            write(tx, message);
            Ok::<_, BoxError>(())
        });
    let counts = counts.await.unwrap();
    assert_eq!((counts.processed, counts.failed), (3, 2), "{counts:?}");
    assert_eq!(setup.store().effects(), ["one", "three", "bad look-up"]);
}
