//! Failure handlers with ordering keys and batches.

use inbox_consumer::{Consumer, MemoryBroker};
use inbox_core::MessageId;
use tokio::time::sleep;

use super::crashes::Connection;
use super::{App, finish, name, one_key, order, orders, plain, stepped};
use crate::route_policies::enqueue;
use crate::store::Setup;
use crate::timers::{MINUTE, billing, effects};

/// A step fails before the transaction that checks the ordering key.
#[tokio::test(start_paused = true)]
async fn does_not_overtake_an_earlier_message_in_the_store() {
    let (setup, app) = (Setup::new(), App::default());
    setup.publish(["a run-fails/3", "b step-poison", "c"]);
    finish(setup.consumer().in_order_of(one_key), stepped(&app, orders(9))).await;
    assert_eq!(setup.store().effects(), ["ran a", "handled b", "ran c"]);
}

#[tokio::test(start_paused = true)]
async fn keeps_the_order_in_batches() {
    for is_stored in [false, true] {
        let (inbox, broker, app) = (billing(), MemoryBroker::new(), App::default());
        let scripts = [
            "",
            "run-poison",
            "run-fails",
            "run-fails/1",
            "run-fails else-conflicts/4",
        ];
        let texts: Vec<String> = (0..60).map(|n| format!("{n} {}", scripts[n % 5])).collect();
        let key = |text: &str| (name(text).parse::<usize>().unwrap() % 3).to_string();
        for text in &texts {
            if is_stored {
                enqueue(&inbox, [order(text).ordering_key(key(text))]).await;
            } else {
                broker.publish("orders", text, text.as_str());
            }
        }
        let consumer = Consumer::new(broker, Connection::default().to(&inbox)).until(sleep(10 * MINUTE));
        let routes = plain(&app, orders(2)).in_order_of(move |text: String| key(&text));
        consumer.batch(10).concurrency(3).run_parallel(routes).await.unwrap();
        for key in 0..3 {
            let number = |effect: &String| effect.rsplit(' ').next().unwrap().parse::<usize>().unwrap();
            let found: Vec<String> = effects(&inbox).into_iter().filter(|e| number(e) % 3 == key).collect();
            let outcome = |n: usize| format!("{} {n}", if matches!(n % 5, 0 | 3) { "ran" } else { "handled" });
            assert_eq!(found, (key..60).step_by(3).map(outcome).collect::<Vec<_>>());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_failed_failure_handler_blocks_the_key_and_an_operator_can_retry_it() {
    let (setup, app) = (Setup::new(), App::default());
    let blocker = "c run-fails else-rejects/1";
    setup.publish(["a run-fails", "b", blocker, "d"]);
    let consumer = || setup.consumer().in_order_of(one_key);
    finish(consumer().until(sleep(MINUTE)), plain(&app, orders(2))).await;
    assert_eq!(setup.store().effects(), ["handled a", "ran b"]);
    assert!(
        setup
            .inbox
            .retry_checked(MessageId::new(blocker).unwrap())
            .await
            .unwrap()
    );
    finish(consumer(), plain(&app, orders(2))).await;
    assert_eq!(setup.store().effects(), ["handled a", "ran b", "handled c", "ran d"]);
    assert_eq!(app.count("run c"), 4);
    assert!(
        !setup
            .inbox
            .retry_checked(MessageId::new(blocker).unwrap())
            .await
            .unwrap()
    );
}
