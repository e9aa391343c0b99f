//! Messages on their third delivery move to the store before a restart can return them to the broker again.

use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use inbox_consumer::{Broker, Consumer, FetchLimit, MemoryBroker};
use inbox_core::{BoxError, Headers, Message};
use inbox_test_support::Wait;
use tokio::time::sleep;

use crate::store::{Setup, Store, Tx, handle};

const WAIT: Wait = Wait::seconds(10).every_millis(10);
const SECOND: Duration = Duration::from_secs(1);

/// Publishes a message for each id, and lets two processes return them unprocessed. They are due after `delay`.
async fn publish_suspects(setup: &Setup, ids: &[&str], delay: Duration) {
    setup.publish(ids);
    return_twice(&setup.broker, delay).await;
}

async fn return_twice(broker: &MemoryBroker, delay: Duration) {
    for delay in [Duration::ZERO, delay] {
        for fetched in broker
            .fetch_within(FetchLimit::new(usize::MAX, usize::MAX))
            .await
            .unwrap()
        {
            broker.nack(&fetched.receipt, delay).await.unwrap();
        }
    }
}

fn one_key(consumer: Consumer<MemoryBroker, Store>) -> Consumer<MemoryBroker, Store> {
    consumer.in_order_of(|_| "account".into())
}

/// Crashes a consumer whose handler hangs, as soon as the handler has started and `is_time` returns `true`.
async fn crash(consumer: Consumer<MemoryBroker, Store>, is_time: impl Fn() -> bool) {
    let has_started = AtomicBool::new(false);
    let run = consumer.run(async |_, _| {
        has_started.store(true, Ordering::Relaxed);
        pending::<Result<(), BoxError>>().await
    });
    tokio::select! {
        ended = run => panic!("{ended:?}"),
        () = WAIT.until("the time to crash", || has_started.load(Ordering::Relaxed) && is_time()) => {}
    }
}

#[tokio::test(start_paused = true)]
async fn suspects_are_stored_while_the_only_worker_is_busy() {
    let setup = Setup::new();
    setup.broker.publish_with_headers("orders", Headers::new(), "no id");
    publish_suspects(&setup, &["1", "2", "3", "4", "5"], SECOND).await;
    setup.publish(["slow"]);
    crash(setup.consumer(), || setup.broker.unacknowledged() == 1).await;
    let stored = setup.pending().await;
    assert_eq!((stored.waiting + stored.running, stored.dead), (5, 1));

    setup.consumer().run(handle).await.unwrap();
    let mut effects = setup.store().effects();
    effects.sort();
    assert_eq!(effects, ["1", "2", "3", "4", "5", "slow"]);
}

#[tokio::test(start_paused = true)]
async fn suspects_are_stored_in_order_while_a_stored_message_of_their_key_runs() {
    let setup = Setup::new();
    publish_suspects(&setup, &["1"], Duration::ZERO).await;
    let later = async {
        sleep(SECOND).await;
        publish_suspects(&setup, &["2", "3", "4", "5"], Duration::ZERO).await;
        setup.publish(["6"]);
    };
    let is_stored = || setup.deliveries(5) == 1 && setup.broker.unacknowledged() == 1;
    tokio::join!(crash(one_key(setup.consumer()), is_stored), later);

    one_key(setup.consumer()).run(handle).await.unwrap();
    assert_eq!(setup.store().effects(), ["1", "2", "3", "4", "5", "6"]);
}

#[tokio::test(start_paused = true)]
async fn suspect_does_not_overtake_a_running_delivery_that_fails() {
    let setup = Setup::new();
    setup.publish(["first"]);
    let handler = async |tx: &mut Tx, message: &Message| {
        if message.payload == b"first" && message.attempt == 1 {
            publish_suspects(&setup, &["second"], Duration::ZERO).await;
            sleep(SECOND).await;
            return Err("test failure".into());
        }
        handle(tx, message).await
    };
    one_key(setup.consumer()).run(handler).await.unwrap();
    assert_eq!(setup.deliveries(1), 3);
    assert_eq!(setup.store().effects(), ["first", "second"]);
}

#[tokio::test(start_paused = true)]
async fn message_that_may_crash_the_process_runs_only_after_all_suspects_are_stored() {
    let mut store = Store::new();
    store.latency = Some(SECOND / 10);
    let setup = Setup::with(store);
    let ids: Vec<String> = (0..20).map(|number| number.to_string()).collect();
    setup.publish(&ids);
    return_twice(&setup.broker, Duration::ZERO).await;
    crash(setup.consumer(), || true).await;
    assert_eq!(setup.broker.unacknowledged(), 0);
}

#[tokio::test(start_paused = true)]
async fn shutdown_stores_the_suspects_that_it_has_fetched() {
    let mut store = Store::new();
    store.latency = Some(SECOND / 10);
    let setup = Setup::with(store);
    publish_suspects(&setup, &["1", "2"], Duration::ZERO).await;
    let observed = setup.clone();
    let has_fetched = WAIT.until("the fetch", move || observed.deliveries(1) == 3);
    setup.consumer().until(has_fetched).run(handle).await.unwrap();
    assert_eq!(setup.broker.unacknowledged(), 0);
}
