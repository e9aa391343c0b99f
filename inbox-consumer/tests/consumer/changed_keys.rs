//! A deployment that changes the ordering keys while messages wait in the store.

use std::time::Duration;

use inbox_consumer::{Consumer, MemoryBroker, Routes};
use inbox_core::{BoxError, Message, NewMessage, Transactions};
use inbox_test_support::Logs;
use tokio::time::sleep;

use crate::order::key;
use crate::store::{Setup, Store, Tx, handle};
use crate::timers::SECOND;

const WARNING: &str = "code=out_of_order_*";
const MINUTE: Duration = Duration::from_secs(60);

type KeyFn = fn(&Message) -> String;

fn with_key(consumer: Consumer<MemoryBroker, Store>, key: Option<KeyFn>) -> Consumer<MemoryBroker, Store> {
    match key {
        Some(key) => consumer.in_order_of(key),
        None => consumer,
    }
}

/// Lets an order fail in the old version, and delivers its payment to the new one. Returns the effects, and the
/// warnings of the new version.
async fn deploy(old: Option<KeyFn>, new: Option<KeyFn>) -> (Vec<String>, Logs) {
    let setup = Setup::new();
    setup.publish(["17 order"]);
    let consumer = Consumer::new(setup.broker.clone(), setup.inbox.clone()).until(sleep(SECOND));
    let fail = async |_: &mut Tx, _: &Message| Err("no answer");
    with_key(consumer, old).backoff(MINUTE, MINUTE).run(fail).await.unwrap();

    setup.publish(["17 payment"]);
    let (logs, _collecting) = Logs::warnings();
    with_key(setup.consumer(), new).run(handle).await.unwrap();
    (setup.store().effects(), logs)
}

#[tokio::test(start_paused = true)]
async fn message_is_named_if_its_key_was_added_or_is_spelled_anew() {
    for old in [None, Some(key as KeyFn)] {
        let (effects, logs) = deploy(old, Some(|message| format!("order-{}", key(message)))).await;
        assert_eq!(effects, ["17 payment", "17 order"]);
        assert_eq!(logs.count(WARNING), 1);
        assert_eq!(logs.count_lines(&[WARNING, "billing", "17 order", "order-17"]), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn key_that_is_unchanged_removed_or_random_gets_no_warning() {
    let long: KeyFn = |message| key(message).repeat(2_000);
    let shortened: KeyFn = |message| inbox_core::stored_ordering_key(&key(message).repeat(2_000)).into();
    let random: KeyFn = |_| inbox_core::uuid::Uuid::new_v4().to_string();
    let cases: [(KeyFn, Option<KeyFn>); 6] = [
        (key, Some(key)),
        (key, None),
        (random, Some(random)),
        (long, Some(long)),
        // Other stores return these forms of an unchanged key.
        (shortened, Some(long)),
        (|_| "a\u{fffd}".into(), Some(|_| "a\0".into())),
    ];
    for (case, (old, new)) in cases.into_iter().enumerate() {
        let (effects, logs) = deploy(Some(old), new).await;
        assert_eq!((effects.len(), logs.count(WARNING)), (2, 0), "case {case}");
    }
}

#[tokio::test(start_paused = true)]
async fn stored_message_runs_although_the_new_key_function_panics() {
    let (effects, _) = deploy(None, Some(|_| panic!("test failure"))).await;
    assert_eq!(effects, ["17 order"]);
}

#[tokio::test(start_paused = true)]
async fn enqueued_message_has_a_key_of_its_own() {
    let setup = Setup::new();
    let mut tx = setup.store().begin().await.unwrap();
    let message = NewMessage::new("mail", "17 mail").unwrap().ordering_key("mails");
    setup.inbox.enqueue(&mut tx, message).await.unwrap();
    setup.store().commit(tx).await.unwrap();
    let (logs, _collecting) = Logs::warnings();
    let counts = setup.consumer().in_order_of(key).run(handle).await.unwrap();
    assert_eq!((counts.processed, logs.count(WARNING)), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn key_that_cannot_be_decoded_gets_one_warning_in_all_attempts() {
    async fn fail(_: &mut Tx, _: Vec<u8>) -> Result<(), BoxError> {
        Err("no answer".into())
    }
    let setup = Setup::new();
    setup.broker.publish("orders", "no text", [0xff]);
    let routes = Routes::new(()).on("orders", fail).in_order_of(|text: String| text);
    let (logs, _collecting) = Logs::warnings();
    let counts = setup.consumer().attempts(3).run_parallel(routes).await.unwrap();
    assert_eq!(
        (
            counts.failed,
            logs.count("code=ordering_key_unreadable"),
            logs.count(WARNING)
        ),
        (3, 1, 0)
    );
}
