//! Failure handlers that meet conflicts, store outages, a full disk or a lost commit response.

use std::sync::Arc;

use inbox_consumer::{Consumer, Failed, Routes};
use inbox_core::{BoxError, ErrorKind};
use tokio::time::sleep;

use super::{App, dead, finish, leased, order, orders, run, step, stepped};
use crate::route_policies::enqueue;
use crate::store::{Commit, Setup, Tx};
use crate::timers::{MINUTE, SECOND, billing, effects};

#[tokio::test(start_paused = true)]
async fn waits_for_disk_space_without_repeating_the_step() {
    let (inbox, app) = (billing(), App::default());
    enqueue(&inbox, [order("a step-fails else-full/20")]).await;
    let consumer = Consumer::from_store(inbox.clone()).until(sleep(5 * MINUTE));
    consumer.run_parallel(leased(&app, orders(1))).await.unwrap();
    assert_eq!((effects(&inbox), app.count("step")), (vec!["handled a".into()], 1));
}

/// In the second case, the handler has used up its conflict budget, which the failure handler must not inherit.
#[tokio::test(start_paused = true)]
async fn conflicts_do_not_repeat_a_step_that_runs_at_most_once() {
    for text in ["a step-fails else-conflicts/8", "a run-conflicts else-conflicts/8"] {
        let (setup, app) = (Setup::new(), App::default());
        setup.publish([text]);
        finish(setup.consumer(), leased(&app, orders(1))).await;
        assert_eq!(setup.store().effects(), ["handled a"], "{text}");
        assert_eq!((app.count("step"), app.count("else")), (1, 9));
    }
}

/// The step's full disk belongs to another service, and the handler's conflicts are over.
#[tokio::test(start_paused = true)]
async fn returning_the_original_error_is_not_a_new_store_fault() {
    #[derive(Debug, thiserror::Error)]
    #[error("not recognized")]
    struct Unrecognized(#[source] inbox_core::Error);

    async fn decline(_: &mut Tx, failed: Failed<String>, app: &App) -> Result<(), BoxError> {
        app.act("else", "").await?;
        if failed.payload.starts_with("wrapped") {
            return Err(Unrecognized(failed.error).into());
        }
        Err(failed.error.into())
    }
    let texts = [
        "bare step-full",
        "wrapped step-full",
        "bare run-conflicts",
        "wrapped run-conflicts",
    ];
    let mut results = Vec::new();
    for text in texts {
        let (inbox, app) = (billing(), App::default());
        enqueue(&inbox, [order(text)]).await;
        let routes = Routes::new(Arc::clone(&app)).on_prepared(orders(1), step, run);
        let consumer = Consumer::from_store(inbox.clone());
        tokio::select! {
            ended = consumer.run_parallel(routes.or_else(decline)) => panic!("{ended:?}"),
            () = sleep(10 * MINUTE) => {}
        }
        results.push((text, app.count("else"), dead(&inbox).await.len()));
    }
    assert_eq!(results, texts.map(|text| (text, 1, 1)));
}

async fn failure_handler_began(app: &App) {
    while app.count("else") == 0 {
        sleep(SECOND / 100).await;
    }
}

#[tokio::test(start_paused = true)]
async fn survives_outages_and_lost_commits() {
    for routes in [stepped, leased] {
        for fault in ["outage", "unknown", "fails"] {
            let (setup, app) = (Setup::new(), App::default());
            setup.publish(["a step-poison else-slow"]);
            let fault = async {
                failure_handler_began(&app).await;
                match fault {
                    "unknown" => setup.store().next_commits([Commit::IsUnknown]),
                    "fails" => setup.store().next_commits([Commit::Fails(ErrorKind::Conflict)]),
                    _ => {
                        setup.store().set_down(true);
                        sleep(10 * MINUTE).await;
                        setup.store().set_down(false);
                    }
                }
            };
            tokio::join!(finish(setup.consumer(), routes(&app, orders(1))), fault);
            assert_eq!(setup.store().effects(), ["handled a"]);
            assert_eq!((app.count("step"), setup.pending().await.dead), (1, 0));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn handlers_lost_commit_on_the_last_attempt_is_not_followed_by_the_failure_handler() {
    for routes in [stepped, leased] {
        let (setup, app) = (Setup::new(), App::default());
        setup.publish(["a run-slow"]);
        let faults = async {
            sleep(2 * SECOND).await;
            // The fifth interruption ends the attempt, although this commit has succeeded.
            setup.store().next_commits([Commit::Fails(ErrorKind::Unavailable); 4]);
            setup.store().next_commits([Commit::IsUnknown]);
        };
        let (counts, ()) = tokio::join!(finish(setup.consumer(), routes(&app, orders(1))), faults);
        assert_eq!(setup.store().effects(), ["ran a"]);
        assert_eq!((counts.failed, app.count("else")), (1, 0));
    }
}
