//! When a failure handler runs, what it receives, and how its result is reported.

use std::sync::Arc;
use std::time::Duration;

use inbox_consumer::{Consumer, Failed, Next, Outbox, Routes, TestKit};
use inbox_core::{BoxError, Error, ErrorKind, Message};
use inbox_test_support::Logs;
use tokio::time::sleep;

use super::{App, Declined, finish, leased, on_failure, one_key, order, orders, plain, run, stepped};
use crate::route_policies::enqueue;
use crate::store::{Setup, Store, Tx};
use crate::timers::{MINUTE, SECOND, billing, effects};

#[tokio::test(start_paused = true)]
async fn runs_once_after_each_kind_of_failure() {
    for (how, runs, text, code) in [
        ("fails", 3, "declined", Some(503)),
        ("poison", 1, "declined", Some(400)),
        ("panics", 3, "on purpose", None),
        ("hangs", 3, "took longer", None),
    ] {
        for who in ["run", "step"] {
            let (setup, app) = (Setup::new(), App::default());
            setup.publish([format!("a {who}-{how}"), "b".into()]);
            let counts = finish(setup.consumer().in_order_of(one_key), stepped(&app, orders(3))).await;
            assert_eq!(setup.store().effects(), ["handled a", "ran b"], "{who} {how}");
            assert_eq!((app.count(&format!("{who} a")), app.count("else")), (runs, 1));
            assert_eq!((counts.processed, counts.handled_failures, counts.dead), (2, 1, 0));
            assert_eq!(counts.failed, runs as u64);
            let (error, was_interrupted) = app.failures.lock().remove(0);
            assert!(error.details().contains(text) && !was_interrupted, "{error:#}");
            assert_eq!(error.downcast_ref::<Declined>().map(|declined| declined.0), code);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn failing_failure_handler_leaves_the_same_dead_letter_as_none() {
    for how in ["rejects", "panics", "hangs", "postpones", "conflicts"] {
        for failure in ["fails", "poison"] {
            let text = format!("a run-{failure} else-{how}");
            let mut results = Vec::new();
            for has_failure_handler in [false, true] {
                let (setup, app) = (Setup::new(), App::default());
                setup.publish([&text]);
                let routes = Routes::new(app).on(orders(2), run);
                let routes = if has_failure_handler {
                    routes.or_else(on_failure)
                } else {
                    routes
                };
                let counts = finish(setup.consumer(), routes).await;
                let dead = setup.find(&text).await.unwrap();
                let counts = (counts.failed, counts.dead, counts.processed);
                results.push((
                    dead.state,
                    dead.error,
                    dead.message.attempt,
                    counts,
                    setup.store().effects(),
                ));
            }
            assert_eq!(results[0], results[1], "{text}");
        }
    }
}

/// Keeping the handler's error must not hide that a retry is unsafe.
#[tokio::test(start_paused = true)]
async fn failure_handler_with_possible_effects_keeps_the_marker() {
    let (setup, app) = (Setup::new(), App::default());
    setup.publish(["a run-fails else-effects"]);
    finish(setup.consumer(), plain(&app, orders(2))).await;
    assert!(setup.find("a run-fails else-effects").await.unwrap().may_have_effects());
}

#[tokio::test(start_paused = true)]
async fn ignores_the_routes_limits() {
    let (inbox, app) = (billing(), App::default());
    enqueue(&inbox, [order("a run-fails")]).await;
    let route = orders(1).rate_limit(1, 60 * MINUTE).concurrency(1);
    let consumer = Consumer::from_store(inbox.clone()).until(sleep(5 * SECOND));
    consumer.run_parallel(plain(&app, route)).await.unwrap();
    assert_eq!(effects(&inbox), ["handled a"]);
}

#[tokio::test(start_paused = true)]
async fn wrappers_run_around_it_and_can_reject_it() {
    async fn tenant(tx: &mut Tx, message: &Message, next: Next<'_, Tx>) -> Result<(), BoxError> {
        if message.payload.starts_with(b"stranger") {
            return Err(Error::poison("unknown tenant").into());
        }
        tx.apply(|effects| effects.push("tenant".into()));
        next.run(tx).await
    }
    let (setup, app) = (Setup::new(), App::default());
    setup.publish(["a run-poison", "stranger"]);
    let counts = finish(setup.consumer(), plain(&app, orders(1)).around(tenant)).await;
    assert_eq!(setup.store().effects(), ["tenant", "handled a"]);
    assert_eq!((counts.dead, app.count("else")), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn works_without_pending_messages() {
    let (setup, app) = (Setup::with(Store::without_pending()), App::default());
    setup.publish(["a run-fails", "b run-fails else-rejects/1"]);
    finish(setup.consumer(), plain(&app, orders(2))).await;
    assert_eq!(setup.store().effects(), ["handled a", "handled b"]);
    assert_eq!((app.count("run a"), app.count("run b")), (2, 3));
}

#[tokio::test(start_paused = true)]
async fn test_kit_repeats_and_reports_it() {
    for routes in [plain, stepped, leased] {
        let (inbox, app) = (billing(), App::default());
        let kit = TestKit::new(&inbox, routes(&app, orders(1)));
        let texts = ["a step-fails run-fails", "b run-fails"];
        let delivered = kit.deliver(texts.map(order)).await.unwrap();
        assert_eq!(effects(&inbox), ["handled a", "handled b"]);
        assert_eq!((delivered.processed, delivered.failed, app.count("else")), (2, 2, 4));
        assert_eq!((delivered.handled_failures, delivered.skipped), (2, Duration::ZERO));
        assert_eq!(delivered.dead_letters, []);
    }
}

/// A restore forgets which of the two has run, but their follow-ups are already published.
#[tokio::test(start_paused = true)]
async fn restore_can_publish_both_outcomes() {
    struct Shop(Outbox<inbox_core::MemoryInbox<Vec<String>>>, [&'static str; 2], bool);
    async fn bill(tx: &mut Tx, (): (), shop: &Shop, order: &Message) -> Result<(), BoxError> {
        if !shop.2 {
            return Err("503".into());
        }
        let event = shop.0.follow_up_as(order, shop.1[0], "").subject("billed");
        Ok(shop.0.send(tx, event).await.map(drop)?)
    }
    async fn cancel(tx: &mut Tx, _: Failed<()>, shop: &Shop, order: &Message) -> Result<(), BoxError> {
        let event = shop.0.follow_up_as(order, shop.1[1], "").subject("cancelled");
        Ok(shop.0.send(tx, event).await.map(drop)?)
    }
    for (names, is_same_id) in [(["billed", "cancelled"], false), (["outcome", "outcome"], true)] {
        let (inbox, mut sent) = (billing(), Vec::new());
        let backup = inbox.store().backup();
        for is_up in [false, true] {
            let shop = Shop(Outbox::new(&inbox).unwrap(), names, is_up);
            let kit = TestKit::new(&inbox, Routes::new(shop).on("orders", bill).or_else(cancel));
            sent.extend(kit.deliver([order("a")]).await.unwrap().sent);
            inbox.store().restore(&backup);
        }
        assert_eq!([&sent[0].subject, &sent[1].subject], ["cancelled", "billed"]);
        assert_eq!(sent[0].id == sent[1].id, is_same_id);
    }
}

#[tokio::test(start_paused = true)]
async fn runs_while_the_route_is_at_its_concurrency_limit() {
    let (inbox, app) = (billing(), App::default());
    enqueue(&inbox, [order("a run-poison else-conflicts/12"), order("b step-hangs")]).await;
    let route = orders(1).concurrency(1).handler_timeout(60 * MINUTE);
    let consumer = Consumer::from_store(inbox.clone()).concurrency(2);
    tokio::select! {
        ended = consumer.run_parallel(stepped(&app, route)) => panic!("{ended:?}"),
        () = sleep(10 * MINUTE) => {}
    }
    assert_eq!((effects(&inbox), app.count("step b")), (vec!["handled a".into()], 1));
}

#[tokio::test(start_paused = true)]
async fn applies_only_to_the_preceding_route_even_without_a_step() {
    let (setup, app) = (Setup::new(), App::default());
    for subject in ["before", "orders", "after"] {
        setup.broker.publish(subject, subject, format!("{subject} run-poison"));
    }
    let routes = Routes::new(app).on("before", run).on("orders", run).or_else(on_failure);
    let counts = setup.consumer().routes(routes.on("after", run)).run().await.unwrap();
    assert_eq!(
        (setup.store().effects(), counts.dead),
        (vec!["handled orders".into()], 2)
    );
}

#[tokio::test(start_paused = true)]
async fn each_result_logs_one_warning_with_its_error() {
    let (logs, _collecting) = Logs::warnings();
    let (setup, app) = (Setup::new(), App::default());
    setup.publish(["a run-fails else-conflicts/2", "b run-fails else-rejects"]);
    finish(setup.consumer(), plain(&app, orders(2))).await;
    assert_eq!(
        (
            logs.count("code=failure_handled"),
            logs.count("code=failure_not_handled")
        ),
        (1, 1)
    );
    assert_eq!(
        logs.count_lines(&["code=failure_handled", "a run-fails", "declined"]),
        1
    );
    assert_eq!(
        logs.count_lines(&["code=failure_not_handled", "b run-fails", "own error"]),
        1
    );
    assert_eq!(logs.count_errors("code=dead_letter"), 1);
}

#[tokio::test(start_paused = true)]
async fn misuse_fails_at_startup() {
    let app = App::default();
    let empty = || Routes::new(Arc::clone(&app));
    for (routes, problem) in [
        (empty().or_else(on_failure).on("orders", run), "before any route"),
        (plain(&app, orders(1)).or_else(on_failure), "two failure handlers"),
        (
            empty().on("orders", run).ignore("views").or_else(on_failure),
            "the ignored route",
        ),
    ] {
        let error = Setup::new().consumer().run_parallel(routes).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput);
        assert!(error.to_string().contains(problem), "{error}");
    }
}
