//! Tombstones in a consumer that reads ids and ordering keys from payloads.

use inbox_consumer::{Checkpointing, Consumer, ConsumerCounts, IdSource, Route, Routes};
use inbox_core::{BoxError, Inbox, MemoryInbox, Message, MessageId};
use inbox_kafka::Kafka;

use crate::mock;
use crate::order::{Effects, HOUR, Tx, billing, consumer, consumer_until, effects};
use crate::support::{Topic, receive};

type Store = MemoryInbox<Effects>;

fn broker(topic: &Topic) -> Kafka {
    topic.broker().ids(IdSource::json_field("event"))
}

async fn update(topic: &Topic, kafka_key: &str, customer: &str) {
    let payload = format!(r#"{{"event":"update-{kafka_key}","type":"update","customer":"{customer}"}}"#);
    topic
        .produce(Some(kafka_key.as_bytes()), &[], Some(payload.as_bytes()))
        .await;
}

async fn delete(topic: &Topic, kafka_key: &str) {
    topic.produce(Some(kafka_key.as_bytes()), &[], None).await;
}

fn customer_in(payload: &str) -> String {
    payload.rsplit('"').nth(1).unwrap_or_default().into()
}

/// Fails the first attempt of each update.
async fn apply(tx: &mut Tx, payload: Option<String>, (): &(), message: &Message) -> Result<(), BoxError> {
    if payload.is_some() && message.attempt == 1 {
        return Err("test failure".into());
    }
    let change = if payload.is_some() { "updated" } else { "deleted" };
    let effect = format!("{} {change}", message.ordering_key().unwrap());
    tx.apply(|effects| effects.push(effect));
    Ok(())
}

/// Returns several ways to read the key from the payload.
fn all_routes() -> [Routes<Tx>; 3] {
    let from_text = |payload: String| customer_in(&payload);
    let with_default = |payload: Option<String>| payload.map_or("unknown".into(), |payload| customer_in(&payload));
    let updates = Route::json_field("type", "update").in_order_of(from_text);
    [
        Routes::new(()).on(">", apply).in_order_of(from_text),
        Routes::new(()).on(Route::subject(">").in_order_of(with_default), apply),
        Routes::new(()).on(updates, apply).on(">", apply),
    ]
}

/// Returns a consumer that delays retries for an hour, and stops when its counts are as wanted.
fn until(topic: &Topic, inbox: &Inbox<Store>, is_done: fn(ConsumerCounts) -> bool) -> Consumer<Kafka, Store> {
    let consumer = consumer_until(broker(topic), inbox, is_done).backoff(HOUR, HOUR);
    // Some tests restart on a second cluster, whose first offsets would be dead letters for another reason.
    consumer.checkpoints(Checkpointing::Off)
}

#[tokio::test]
async fn tombstone_without_an_id_has_its_position_as_its_id() {
    let (_cluster, mut topic) = mock(1);
    delete(&topic, "7").await;
    delete(&topic, "7").await;
    topic.produce(Some(b"7"), &[], Some(b"")).await;
    let by_field = receive(&broker(&topic), 3).await;
    let is_valid: Vec<_> = by_field.iter().map(|fetched| fetched.invalid.is_none()).collect();
    assert_eq!(is_valid, [true, true, false]);
    assert_ne!(by_field[0].message.id, by_field[1].message.id);

    topic.config.set("group.id", "other");
    let by_position = receive(&topic.broker().ids(IdSource::position()), 1).await;
    assert_eq!(by_field[0].message.id, by_position[0].message.id);
}

#[tokio::test]
async fn deletion_waits_for_the_retry_of_an_update() {
    for routes in all_routes() {
        let ((_cluster, topic), inbox) = (mock(1), billing());
        let mut expected = Vec::new();
        for customer in (0..10).map(|number| number.to_string()) {
            update(&topic, &customer, &customer).await;
            delete(&topic, &customer).await;
            expected.extend([format!("{customer} updated"), format!("{customer} deleted")]);
        }
        consumer(broker(&topic), &inbox, 20).run_parallel(routes).await.unwrap();
        let mut effects = effects(&inbox);
        effects.sort_by_key(|effect| effect.as_bytes()[0]);
        assert_eq!(effects, expected);
    }
}

#[tokio::test]
async fn deletion_is_a_dead_letter_if_the_two_keys_differ() {
    for routes in all_routes() {
        let ((_cluster, topic), inbox) = (mock(1), billing());
        update(&topic, "7", "customer-7").await;
        delete(&topic, "7").await;
        let consumer = until(&topic, &inbox, |counts| counts.dead + counts.processed > 0);
        assert_eq!(consumer.run_parallel(routes).await.unwrap().dead, 1);
        assert_eq!(effects(&inbox), [""; 0]);
    }
}

/// The key function of the consumer, if the routes do not read their keys from payloads.
fn customer_or_null(message: &Message) -> String {
    let customer = customer_in(&String::from_utf8_lossy(&message.payload));
    if customer.is_empty() { "null".into() } else { customer }
}

/// Routes that read a key from orders, whereas updates inherit the default key.
fn orders_and_updates() -> Routes<Tx> {
    let orders = Route::json_field("type", "order").in_order_of(|payload: String| customer_in(&payload));
    Routes::new(()).on(orders, apply).on(">", apply)
}

#[tokio::test]
async fn deletion_waits_for_an_update_that_has_the_default_key() {
    let ((_cluster, topic), inbox) = (mock(1), billing());
    update(&topic, "7", "7").await;
    delete(&topic, "7").await;
    let consumer = consumer(broker(&topic), &inbox, 2);
    consumer.run_parallel(orders_and_updates()).await.unwrap();
    assert_eq!(effects(&inbox), ["7 updated", "7 deleted"]);
}

#[tokio::test]
async fn deletion_waits_for_both_kinds_of_keys_in_its_topic() {
    let ((_cluster, topic), inbox) = (mock(1), billing());
    let order = br#"{"event":"order-7","type":"order","customer":"7"}"#;
    topic.produce(Some(b"7"), &[], Some(order)).await;
    update(&topic, "7", "7").await;
    delete(&topic, "7").await;
    let consumer = consumer(broker(&topic), &inbox, 3);
    assert_eq!(consumer.run_parallel(orders_and_updates()).await.unwrap().dead, 0);
    assert_eq!(effects(&inbox), ["7 updated", "7 updated", "7 deleted"]);
}

#[tokio::test]
async fn deletion_does_not_overtake_an_update_from_before_a_keyed_route_was_deployed() {
    let ((_cluster, topic), inbox) = (mock(1), billing());
    update(&topic, "7", "7").await;
    let before = until(&topic, &inbox, |counts| counts.failed > 0);
    before.run_parallel(Routes::new(()).on(">", apply)).await.unwrap();
    delete(&topic, "7").await;
    delete(&topic, "8").await;
    let after = until(&topic, &inbox, |counts| counts.dead + counts.processed > 1);
    assert_eq!(after.run_parallel(orders_and_updates()).await.unwrap().dead, 1);
    assert_eq!(effects(&inbox), ["8 deleted"]);
}

#[tokio::test]
async fn deletion_can_be_the_first_message_after_a_start() {
    let ((_cluster, topic), inbox) = (mock(1), billing());
    delete(&topic, "7").await;
    update(&topic, "7", "7").await;
    let consumer = consumer(broker(&topic), &inbox, 2);
    assert_eq!(consumer.run_parallel(orders_and_updates()).await.unwrap().dead, 0);
    assert_eq!(effects(&inbox), ["7 deleted", "7 updated"]);
}

#[tokio::test]
async fn topic_that_reaches_no_key_function_keeps_its_own_keys() {
    let ((_cluster, topic), inbox) = (mock(1), billing());
    update(&topic, "7", "7").await;
    let routes = Routes::new(()).on(topic.name.as_str(), apply);
    let routes = routes.on(
        Route::subject(">").in_order_of(|payload: String| customer_in(&payload)),
        apply,
    );
    let consumer = until(&topic, &inbox, |counts| counts.failed > 0);
    consumer.run_parallel(routes).await.unwrap();
    let stored = inbox.find_pending(MessageId::new("update-7").unwrap()).await.unwrap();
    assert_eq!(stored.unwrap().ordering_key, Some(format!("{}/7", topic.name)));
}

#[tokio::test]
async fn rejected_deletion_does_not_block_the_entity_whose_key_it_got() {
    let ((_cluster, topic), inbox) = (mock(1), billing());
    update(&topic, "7", "8").await;
    delete(&topic, "7").await;
    update(&topic, "9", "7").await;
    let routes = all_routes().into_iter().next().unwrap();
    let consumer = consumer(broker(&topic), &inbox, 2);
    assert_eq!(consumer.run_parallel(routes).await.unwrap().dead, 1);
    let mut effects = effects(&inbox);
    effects.sort();
    assert_eq!(effects, ["7 updated", "9 updated"]);
}

#[tokio::test]
async fn deletion_is_a_dead_letter_if_the_key_function_of_the_consumer_returns_a_placeholder() {
    for routes in all_routes().into_iter().chain([Routes::new(()).on(">", apply)]) {
        let ((_cluster, topic), inbox) = (mock(1), billing());
        update(&topic, "7", "7").await;
        delete(&topic, "7").await;
        let consumer = until(&topic, &inbox, |counts| counts.dead + counts.processed > 0).in_order_of(customer_or_null);
        let counts = consumer.run_parallel(routes).await.unwrap();
        assert_eq!((counts.dead, effects(&inbox).len()), (1, 0));
    }
}

#[tokio::test]
async fn ignored_deletion_may_have_a_placeholder_key() {
    let ((_cluster, topic), inbox) = (mock(1), billing());
    update(&topic, "7", "7").await;
    delete(&topic, "7").await;
    let deletions = Route::header(Message::TOMBSTONE_HEADER, "true");
    let routes = Routes::new(()).ignore(deletions).on(">", apply);
    let consumer = until(&topic, &inbox, |counts| counts.dead + counts.processed > 0).in_order_of(customer_or_null);
    assert_eq!(consumer.run_parallel(routes).await.unwrap().dead, 0);
}

#[tokio::test]
async fn ignored_deletion_may_have_an_empty_key() {
    let ((_cluster, topic), inbox) = (mock(1), billing());
    delete(&topic, "7").await;
    let deletions = Route::header(Message::TOMBSTONE_HEADER, "true");
    let routes = Routes::new(()).ignore(deletions).on(">", apply);
    let consumer = until(&topic, &inbox, |counts| counts.dead + counts.processed > 0);
    let consumer = consumer.in_order_of(|message| customer_in(&String::from_utf8_lossy(&message.payload)));
    let counts = consumer.run_parallel(routes).await.unwrap();
    assert_eq!((counts.processed, counts.dead, effects(&inbox).len()), (1, 0, 0));
}

#[tokio::test]
async fn key_function_of_the_consumer_can_return_a_constant_or_the_kafka_key() {
    let keys: [fn(&Message) -> String; 2] = [|_| "all".into(), |message| message.ordering_key().unwrap()];
    for key in keys {
        let ((_cluster, topic), inbox) = (mock(1), billing());
        update(&topic, "7", "7").await;
        update(&topic, "8", "8").await;
        delete(&topic, "7").await;
        let consumer = consumer(broker(&topic), &inbox, 3).in_order_of(key);
        consumer.run_parallel(Routes::new(()).on(">", apply)).await.unwrap();
        let mut effects = effects(&inbox);
        effects.sort_by_key(|effect| effect.as_bytes()[0]);
        assert_eq!(effects, ["7 updated", "7 deleted", "8 updated"]);
    }
}

#[tokio::test]
async fn deletion_does_not_overtake_an_update_that_another_process_has_stored() {
    let payload_keys = || all_routes().into_iter().next().unwrap();
    delete_after_a_restart(payload_keys, |consumer| consumer).await;
    let no_keys = || Routes::new(()).on(">", apply);
    delete_after_a_restart(no_keys, |consumer| consumer.in_order_of(customer_or_null)).await;
}

#[tokio::test]
async fn deletion_waits_for_an_update_with_the_default_key_that_another_process_has_stored() {
    let ((_old, old), (cluster, mut new), inbox) = (mock(1), mock(1), billing());
    new.name.clone_from(&old.name);
    cluster.create_topic(&new.name, 1, 1).unwrap();
    new.config.set("group.id", "other");
    update(&old, "7", "customer-7").await;
    let first = until(&old, &inbox, |counts| counts.failed > 0);
    first.run_parallel(orders_and_updates()).await.unwrap();

    delete(&new, "7").await;
    // Only the other customer's deletion can run.
    delete(&new, "8").await;
    let second = until(&new, &inbox, |counts| counts.processed > 0).concurrency(1);
    assert_eq!(second.run_parallel(orders_and_updates()).await.unwrap().dead, 0);
    assert_eq!(effects(&inbox), ["8 deleted"]);
    assert_eq!(inbox.count_pending().await.unwrap().waiting, 2);
}

async fn delete_after_a_restart(
    routes: fn() -> Routes<Tx>,
    order: fn(Consumer<Kafka, Store>) -> Consumer<Kafka, Store>,
) {
    let ((_old, old), (cluster, mut new), inbox) = (mock(1), mock(1), billing());
    new.name.clone_from(&old.name);
    cluster.create_topic(&new.name, 1, 1).unwrap();
    new.config.set("group.id", "other");
    update(&old, "7", "customer-7").await;
    let first = order(until(&old, &inbox, |counts| counts.failed > 0));
    first.run_parallel(routes()).await.unwrap();
    assert_eq!(inbox.count_pending().await.unwrap().waiting, 1);

    delete(&new, "7").await;
    let second = order(until(&new, &inbox, |counts| counts.dead + counts.processed > 0));
    assert_eq!(second.run_parallel(routes()).await.unwrap().dead, 1);
    assert_eq!(effects(&inbox), [""; 0]);
}

#[tokio::test]
async fn consumer_can_derive_the_key_of_a_deletion_from_the_kafka_key() {
    for routes in all_routes() {
        let ((_cluster, topic), inbox) = (mock(1), billing());
        update(&topic, "7", "customer-7").await;
        delete(&topic, "7").await;
        let from_key = |message: &Message| format!("customer-{}", message.ordering_key().unwrap());
        let consumer = consumer(broker(&topic), &inbox, 2).in_order_of(from_key);
        consumer.run_parallel(routes).await.unwrap();
        assert_eq!(effects(&inbox), ["7 updated", "7 deleted"]);
    }
}

#[tokio::test]
async fn deletion_is_a_dead_letter_if_the_key_function_of_the_consumer_finds_no_key() {
    let ((_cluster, topic), inbox) = (mock(1), billing());
    update(&topic, "7", "7").await;
    delete(&topic, "7").await;
    let consumer = until(&topic, &inbox, |counts| counts.dead + counts.processed > 0);
    let consumer = consumer.in_order_of(|message| customer_in(&String::from_utf8_lossy(&message.payload)));
    let counts = consumer.run_parallel(Routes::new(()).on(">", apply)).await.unwrap();
    assert_eq!((counts.dead, effects(&inbox).len()), (1, 0));
}
