//! The recipes of the guide's page "Tenants and priorities". `tests/system/jobs.rs` has the first one on each store.

use std::time::Duration;

use inbox_consumer::{Consumer, MemoryBroker, Routes};
use inbox_core::{BoxError, Message, NewMessage};
use inbox_test_support::Wait;
use tokio::time::sleep;

use crate::route_policies::{enqueue, message};
use crate::store::{Tx, handle};
use crate::timers::{Billing, SECOND, billing, effects, process};

const WORK: Duration = Duration::from_millis(100);

async fn work(tx: &mut Tx, message: Message) -> Result<(), BoxError> {
    sleep(WORK).await;
    if message.payload == b"large 0 fails" {
        return Err("500".into());
    }
    handle(tx, &message).await
}

async fn step(message: Message) -> Result<Message, BoxError> {
    sleep(WORK / 10).await;
    Ok(message)
}

fn key(tenant: &str, number: usize, keys: usize) -> String {
    format!("{tenant}/{}", number % keys)
}

/// Works with four workers for ten seconds.
async fn work_off(inbox: &Billing) {
    let consumer = Consumer::from_store(inbox.clone())
        .concurrency(4)
        .backoff(20 * SECOND, 20 * SECOND);
    let run = consumer.until(sleep(10 * SECOND));
    run.run_parallel(Routes::new(()).on("work", work)).await.unwrap();
}

fn overtakers(inbox: &Billing) -> usize {
    effects(inbox).iter().position(|effect| effect == "small").unwrap()
}

#[tokio::test(start_paused = true)]
async fn keys_of_a_flood_take_turns_with_another_tenant() {
    for keys in [3, 4] {
        let inbox = billing();
        let large = |number| message("work", &format!("large {number}")).ordering_key(key("large", number, keys));
        let small = message("work", "small").ordering_key("small/0");
        enqueue(&inbox, (0..1_000).map(large).chain([small])).await;
        work_off(&inbox).await;
        assert!(overtakers(&inbox) <= 8, "{keys} keys: {}", overtakers(&inbox));
    }
}

#[tokio::test(start_paused = true)]
async fn keys_from_a_broker_take_turns_within_the_prefetch() {
    let (inbox, broker) = (billing(), MemoryBroker::new());
    for number in 0..100 {
        broker.publish("work", &number.to_string(), key("large", number, 4));
    }
    broker.publish("work", "small", "small");
    let consumer = process(&inbox, &broker).concurrency(4).prefetch(200);
    let consumer = consumer.in_order_of(|message| String::from_utf8_lossy(&message.payload).into_owned());
    let run = consumer.until(sleep(10 * SECOND));
    run.run_parallel(Routes::new(()).on("work", work)).await.unwrap();
    assert!(overtakers(&inbox) <= 8, "{}", overtakers(&inbox));
}

#[tokio::test(start_paused = true)]
async fn failing_message_holds_up_only_its_own_key() {
    let inbox = billing();
    let texts = ["large 0 fails", "large 1", "large 2", "large 3", "large 4"];
    let large = |(number, text)| message("work", text).ordering_key(key("large", number, 3));
    enqueue(&inbox, texts.into_iter().enumerate().map(large)).await;
    work_off(&inbox).await;
    let mut done = effects(&inbox);
    done.sort();
    assert_eq!(done, ["large 1", "large 2", "large 4"]);
}

#[tokio::test(start_paused = true)]
async fn flood_of_a_broker_moves_into_the_store() {
    async fn sort(tx: &mut Tx, message: Message, jobs: &Billing) -> Result<(), BoxError> {
        let tenant = String::from_utf8(message.payload.clone())?;
        let key = key(&tenant, message.id.as_bytes()[15].into(), 3);
        jobs.enqueue(tx, NewMessage::from(message).ordering_key(key)).await?;
        Ok(())
    }
    let (inbox, broker) = (billing(), MemoryBroker::new());
    for number in 0..1_000 {
        broker.publish("work", &number.to_string(), "large");
    }
    broker.publish("work", "small", "small");
    let jobs = inbox.for_group("jobs").unwrap();
    let intake = process(&inbox, &broker).batch(100).until(sleep(SECOND));
    let intake = intake.run_parallel(Routes::new(jobs.clone()).on("work", sort));
    assert_eq!(tokio::join!(intake, work_off(&jobs)).0.unwrap().processed, 1_001);
    assert!(overtakers(&inbox) <= 30, "{}", overtakers(&inbox));
}

#[tokio::test(start_paused = true)]
async fn second_group_runs_urgent_work_beside_a_backlog() {
    let inbox = billing();
    let urgent = inbox.for_group("urgent").unwrap();
    enqueue(&inbox, (0..1_000).map(|number| message("work", &number.to_string()))).await;
    enqueue(&urgent, [message("work", "small")]).await;
    tokio::join!(work_off(&inbox), work_off(&urgent));
    assert!(overtakers(&inbox) <= 4, "{}", overtakers(&inbox));
}

#[tokio::test(start_paused = true)]
async fn keys_of_a_flood_take_turns_although_they_have_a_step() {
    for keys in [3, 4, 6] {
        let inbox = billing();
        let large = |number| {
            message("work", &format!("{} {number:03}", number % keys)).ordering_key(key("large", number, keys))
        };
        enqueue(&inbox, (0..400).map(large).chain([message("work", "small")])).await;
        let run = Consumer::from_store(inbox.clone())
            .concurrency(4)
            .until(sleep(20 * SECOND));
        let counts = run.run_parallel(Routes::new(()).on_prepared("work", step, work)).await;
        assert_eq!(counts.unwrap().processed, 401);
        assert!(overtakers(&inbox) <= 200, "{keys} keys: {}", overtakers(&inbox));
        assert!(
            effects(&inbox)
                .iter()
                .filter(|effect| effect.starts_with("0 "))
                .is_sorted()
        );
    }
}

/// Enqueues a small tenant's message behind `flood`, and returns how many messages finish before it on a route with a
/// step.
async fn overtakers_with_a_step(flood: impl Iterator<Item = NewMessage>, workers: usize) -> usize {
    let inbox = billing();
    enqueue(&inbox, flood.chain([message("work", "small").ordering_key("small/0")])).await;
    let watched = inbox.clone();
    let small_is_done = async move {
        let is_done = || effects(&watched).iter().any(|effect| effect == "small");
        let wait = Wait::seconds(60).every_millis(500);
        wait.until("the small tenant's message is done", is_done).await;
    };
    let run = Consumer::from_store(inbox.clone())
        .concurrency(workers)
        .until(small_is_done);
    let routes = Routes::new(()).on_prepared("work", step, work);
    run.run_parallel(routes).await.unwrap();
    overtakers(&inbox)
}

#[tokio::test(start_paused = true)]
async fn many_flooding_keys_take_turns_with_another_tenant() {
    const KEYS: usize = 66;
    let large = |number| message("work", &format!("large {number}")).ordering_key(key("large", number, KEYS));
    let overtakers = overtakers_with_a_step((0..45 * KEYS).map(large), 16).await;
    assert!(overtakers <= 33 * KEYS, "{overtakers}");
}

#[tokio::test(start_paused = true)]
async fn flooding_keys_take_turns_among_messages_without_a_key() {
    let large = |number| match message("work", &format!("large {number}")) {
        keyless if number % 25 == 0 => keyless,
        keyed => keyed.ordering_key(key("large", number, 6)),
    };
    let overtakers = overtakers_with_a_step((0..600).map(large), 4).await;
    assert!(overtakers <= 33 * 6 + 600 / 25, "{overtakers}");
}

#[tokio::test(start_paused = true)]
async fn key_keeps_its_place_in_a_backlog_without_keys() {
    const MESSAGES: usize = 1000;
    let inbox = billing();
    let numbered = |number| match message("work", &format!("message {number}")) {
        keyed if number % 10 == 0 && number < MESSAGES / 2 => keyed.ordering_key("busy"),
        keyless => keyless,
    };
    enqueue(&inbox, (0..MESSAGES).map(numbered)).await;
    let watched = inbox.clone();
    let all_are_done = async move {
        let wait = Wait::seconds(600).every_millis(500);
        wait.until("all are done", || effects(&watched).len() == MESSAGES).await;
    };
    let run = Consumer::from_store(inbox.clone()).concurrency(4).until(all_are_done);
    let routes = Routes::new(()).on_prepared("work", step, work);
    run.run_parallel(routes).await.unwrap();
    let last_of_key = effects(&inbox).iter().position(|effect| effect == "message 490");
    assert!(last_of_key.unwrap() < 600, "{last_of_key:?}");
}
