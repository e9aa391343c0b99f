//! Failure handlers across crashes, pauses and shutdowns.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use inbox_consumer::{Consumer, MemoryBroker, Routes};
use inbox_core::store::internal::{Call, Hook, Hooked};
use inbox_core::{Inbox, MemoryInbox, Result};
use tokio::time::sleep;

use super::{App, dead, leased, order, orders, stepped};
use crate::route_policies::enqueue;
use crate::store::{Effects, Tx};
use crate::timers::{Billing, MINUTE, SECOND, billing, effects};

/// A process's connection to the store. Each request takes a millisecond, and none arrives after the process is killed.
#[derive(Clone, Default)]
pub(super) struct Connection {
    is_killed: Arc<AtomicBool>,
}

impl Connection {
    pub(super) fn to(&self, inbox: &Billing) -> Inbox<Hooked<MemoryInbox<Effects>, Self>> {
        let (store, hook) = (inbox.store().clone(), self.clone());
        Inbox::new(Hooked { store, hook }, "billing").unwrap()
    }
}

impl<S: Sync> Hook<S> for Connection {
    async fn around<T: Send>(&self, _: &S, _: Call, work: impl Future<Output = Result<T>> + Send) -> Result<T> {
        sleep(SECOND / 1_000).await;
        if self.is_killed.load(Relaxed) {
            std::future::pending::<()>().await;
        }
        work.await
    }
}

/// Restarts the process after each crash, and returns the number of crashes.
async fn crashes(inbox: &Billing, broker: &MemoryBroker, app: &App, routes: impl Fn() -> Routes<Tx, App>) -> usize {
    for crashes in 0..50 {
        let connection = Connection::default();
        let consumer = Consumer::new(broker.clone(), connection.to(inbox));
        tokio::select! {
            ended = Box::pin(consumer.concurrency(4).run_parallel(routes())) => panic!("{ended:?}"),
            () = app.crash.notified() => connection.is_killed.store(true, Relaxed),
            () = sleep(2 * MINUTE) => return crashes,
        }
    }
    panic!("the crashes do not end");
}

#[tokio::test(start_paused = true)]
async fn crashes_are_bounded() {
    // The result is: steps, failure handler runs, crashes, and the outcome.
    for (is_leased, attempts, script, expected) in [
        (false, 3, "step-fails else-crashes/1", "4 2 1 handled"),
        (false, 3, "step-fails/3 else-crashes/1", "4 1 1 ran"),
        (false, 3, "step-fails else-crashes", "5 4 4 dead"),
        (false, 3, "step-crashes", "4 1 4 handled, interrupted"),
        (false, 3, "step-crashes else-crashes", "4 1 5 dead"),
        (false, 10, "step-poison else-crashes", "11 12 12 dead"),
        (true, 3, "step-fails else-crashes/1", "3 2 1 handled, interrupted"),
        (true, 3, "step-fails else-crashes", "3 2 2 dead"),
        (true, 3, "step-poison else-crashes/1", "2 2 1 handled"),
        (true, 1, "step-poison else-crashes/1", "1 2 1 handled, interrupted"),
        // The step has succeeded.
        (true, 1, "run-crashes", "1 1 1 handled, interrupted"),
        (true, 1, "step-crashes else-crashes", "1 1 2 dead"),
    ] {
        let (inbox, app) = (billing(), App::default());
        enqueue(&inbox, [order(&format!("a {script}"))]).await;
        let routes = || if is_leased { leased } else { stepped }(&app, orders(attempts));
        let crashes = crashes(&inbox, &MemoryBroker::new(), &app, routes).await;
        let (effects, dead) = (effects(&inbox), dead(&inbox).await);
        assert_eq!(effects.len() + dead.len(), 1);
        let was_interrupted = app.failures.lock().last().unwrap().1;
        let outcome = match effects.first().map(String::as_str) {
            Some("ran a") => "ran",
            Some(_) if was_interrupted => "handled, interrupted",
            Some(_) => "handled",
            None => "dead",
        };
        let found = format!("{} {} {crashes} {outcome}", app.count("step"), app.count("else"));
        assert_eq!(found, expected, "{is_leased} {attempts} {script}");
    }
}

#[tokio::test(start_paused = true)]
async fn crashing_failure_handler_of_a_broker_message_spares_its_neighbors() {
    let (inbox, broker, app) = (billing(), MemoryBroker::with_ack_deadline(30 * SECOND), App::default());
    for text in ["a step-slow", "b run-poison else-crashes", "c step-slow"] {
        broker.publish("orders", text, text);
    }
    let crashes = crashes(&inbox, &broker, &app, || stepped(&app, orders(3))).await;
    assert_eq!(effects(&inbox), ["ran a", "ran c"]);
    assert_eq!((crashes, dead(&inbox).await.len()), (6, 1));
}

/// Kills the process before each of its requests in turn, which covers the gap before the failure handler.
#[tokio::test(start_paused = true)]
async fn kill_at_any_moment_leaves_one_effect() {
    for is_leased in [false, true] {
        for millis in 1..50 {
            let (inbox, broker, app) = (billing(), MemoryBroker::with_ack_deadline(30 * SECOND), App::default());
            broker.publish("orders", "a", "a run-fails");
            let route = || orders(2).backoff(Duration::ZERO, Duration::ZERO);
            let routes = || if is_leased { leased } else { stepped }(&app, route());
            let kill = async {
                sleep(millis * SECOND / 1_000).await;
                app.crash.notify_one();
            };
            tokio::join!(crashes(&inbox, &broker, &app, routes), kill);
            assert_eq!(effects(&inbox), ["handled a"], "{is_leased} {millis}");
            assert!(app.count("step") <= if is_leased { 2 } else { 3 });
        }
    }
}

async fn interrupt_last_step(is_pause: bool, text: &str) {
    let (inbox, app) = (billing(), App::default());
    enqueue(&inbox, [order(text)]).await;
    let (paused, observed) = (inbox.clone(), Arc::clone(&app));
    let interrupt = async move {
        while observed.count("step") < 2 {
            sleep(SECOND / 100).await;
        }
        if is_pause {
            paused.pause().await.unwrap();
            sleep(MINUTE).await;
        }
    };
    let consumer = || Consumer::from_store(inbox.clone());
    consumer()
        .until(interrupt)
        .run_parallel(leased(&app, orders(2)))
        .await
        .unwrap();
    inbox.resume().await.unwrap();
    let later = consumer().until(sleep(5 * MINUTE));
    later.run_parallel(leased(&app, orders(2))).await.unwrap();
    assert_eq!((effects(&inbox), app.count("step")), (vec!["handled a".into()], 2));
}

#[tokio::test(start_paused = true)]
async fn pause_does_not_repeat_a_leased_step() {
    interrupt_last_step(true, "a step-slow step-fails").await;
}

#[tokio::test(start_paused = true)]
async fn shutdown_does_not_repeat_a_leased_step() {
    interrupt_last_step(false, "a step-slow step-fails else-conflicts/6").await;
}

/// After a crash, the last attempt runs in isolation, which is a different path than in the previous tests.
#[tokio::test(start_paused = true)]
async fn pause_does_not_repeat_a_leased_step_that_follows_a_crash() {
    let (inbox, app) = (billing(), App::default());
    enqueue(&inbox, [order("a step-crashes/1 step-slow step-fails")]).await;
    let operator = async {
        while app.count("step") < 2 {
            sleep(SECOND / 100).await;
        }
        inbox.pause().await.unwrap();
        sleep(MINUTE / 2).await;
        inbox.resume().await.unwrap();
    };
    let broker = MemoryBroker::new();
    tokio::join!(crashes(&inbox, &broker, &app, || leased(&app, orders(2))), operator);
    assert_eq!((effects(&inbox), app.count("step")), (vec!["handled a".into()], 2));
}
