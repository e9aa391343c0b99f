//! Priorities, fair tenants, and floods that move to their own lanes. The benchmark `flood` has the times on real stores.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use inbox_consumer::{Consumer, Failed, Route, Routes, TestKit};
use inbox_core::store::internal::Hooked;
use inbox_core::{
    AfterUpdate, BoxError, Error, ErrorKind, Inbox, Message, MessageId, NewMessage, Pending, Priority, Resolution,
    Transactions,
};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::floods::Requests;
use crate::route_policies::{WAIT, enqueue, message};
use crate::store::{Store, Tx};
use crate::timers::{Billing, MINUTE, SECOND, billing};

const WORK: Duration = Duration::from_millis(20);

/// The payload and the time of each start.
type Starts = Arc<Mutex<Vec<(String, Instant)>>>;

async fn work(_: &mut Tx, text: String, starts: &Starts) -> Result<(), BoxError> {
    starts.lock().push((text.clone(), Instant::now()));
    sleep(WORK).await;
    match text.split(' ').next() {
        Some("long") => {
            sleep(50 * SECOND).await;
            Ok(())
        }
        Some("fails") => Err("500".into()),
        Some("postpones") => Err(Error::postpone(Duration::ZERO, "later").into()),
        _ => Ok(()),
    }
}

fn jobs(subject: &str, text: &str, count: usize) -> Vec<NewMessage> {
    (0..count).map(|n| message(subject, &format!("{text} {n}"))).collect()
}

fn position(starts: &Starts, text: &str) -> Option<usize> {
    starts.lock().iter().position(|(other, _)| other == text)
}

/// Enqueues a job, and returns how long it takes to start.
async fn latency(inbox: &Billing, starts: &Starts, job: NewMessage) -> Duration {
    let (text, enqueued_at) = (String::from_utf8(job.message.payload.clone()).unwrap(), Instant::now());
    enqueue(inbox, [job]).await;
    WAIT.until(&text, || position(starts, &text).is_some()).await;
    let index = position(starts, &text).unwrap();
    starts.lock()[index].1 - enqueued_at
}

/// Runs a process with `workers` until `scenario` ends. Each of its requests takes a millisecond.
async fn run(store: &Store, workers: usize, routes: Routes<Tx, Starts>, scenario: impl Future<Output = ()>) {
    let (store, hook) = (store.clone(), Requests::default());
    let consumer = Consumer::from_store(Inbox::new(Hooked { store, hook }, "billing").unwrap());
    tokio::select! {
        ended = Box::pin(consumer.concurrency(workers).run_parallel(routes)) => panic!("{ended:?}"),
        () = scenario => {}
    }
}

fn setup() -> (Store, Billing, Starts) {
    let store = Store::with_checkpoints();
    let inbox = Inbox::new(store.memory.clone(), "billing").unwrap();
    (store, inbox, Starts::default())
}

/// Returns the most times that any message went back to the store.
fn most_moves(store: &Store) -> usize {
    let mut moves = HashMap::<MessageId, usize>::new();
    let updates = store.updates.lock().unwrap();
    for update in updates.iter().filter(|update| update.lane.is_some()) {
        *moves.entry(update.id).or_default() += 1;
    }
    moves.into_values().max().unwrap_or(0)
}

#[tokio::test(start_paused = true)]
async fn flood_moves_once_and_holds_up_no_other_job() {
    let flood = Route::subject("flood");
    for route in [
        flood.clone().concurrency(1),
        flood.clone().rate_limit(20, SECOND),
        flood.rate_limit(1, 2 * SECOND),
        Route::subject("another"),
    ] {
        let (store, inbox, starts) = setup();
        enqueue(&inbox, jobs("flood", "bulk", 2_500)).await;
        let routes = || {
            Routes::new(Arc::clone(&starts))
                .on(route.clone(), work)
                .on("mail", work)
        };
        for life in ["first", "second"] {
            let scenario = async {
                let urgent = message("mail", &format!("urgent {life}")).priority(Priority::High);
                assert!(latency(&inbox, &starts, urgent).await < SECOND, "{route:?}");
                sleep(SECOND).await;
                assert!(
                    latency(&inbox, &starts, message("mail", life)).await < SECOND,
                    "{route:?}"
                );
                sleep(8 * SECOND).await;
            };
            run(&store, 4, routes(), scenario).await;
            // A process samples one skipped job when it starts.
            let allowed = if life == "second" && position(&starts, "bulk 0").is_none() {
                2
            } else {
                1
            };
            assert!((1..=allowed).contains(&most_moves(&store)), "{route:?}");
        }
        assert!(store.updates.lock().unwrap().len() < 2_600, "{route:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn versions_with_different_route_names_do_not_move_a_backlog_back_and_forth() {
    let (store, inbox, starts) = setup();
    enqueue(&inbox, jobs("mail.bulk", "bulk", 1_000)).await;
    let version = |pattern| {
        let routes = Routes::new(Arc::clone(&starts)).on(Route::subject(pattern).concurrency(1), work);
        run(&store, 4, routes, sleep(3 * SECOND))
    };
    tokio::join!(version("mail.bulk"), version("mail.*"));
    assert!(starts.lock().len() > 200 && most_moves(&store) <= 2);
    assert!(store.updates.lock().unwrap().len() < 2_100);
}

#[tokio::test(start_paused = true)]
async fn backlog_comes_to_rest_after_a_version_has_added_a_narrower_limit() {
    let (store, inbox, starts) = setup();
    enqueue(&inbox, jobs("mail.news", "bulk", 300)).await;
    let limited = |pattern| Route::subject(pattern).rate_limit(2, SECOND);
    let old = || Routes::new(Arc::clone(&starts)).on(limited("mail.>"), work);
    let new = || {
        let routes = Routes::new(Arc::clone(&starts)).on(limited("mail.news"), work);
        routes.on(Route::subject("mail.>").rate_limit(1_000, SECOND), work)
    };
    for routes in [new(), old(), new()] {
        run(&store, 4, routes, sleep(5 * SECOND)).await;
    }
    assert!(most_moves(&store) <= 3, "{}", most_moves(&store));
}

#[tokio::test(start_paused = true)]
async fn tenant_at_its_limit_leaves_the_other_limits_to_other_tenants() {
    for has_rate in [false, true] {
        let (inbox, starts) = (billing(), Starts::default());
        let long = jobs("mail", "long", 20).into_iter();
        enqueue(&inbox, long.map(|job| job.fairness_key("large"))).await;
        let (consumer, route) = (Consumer::from_store(inbox.clone()), Route::subject("mail"));
        let (consumer, route) = if has_rate {
            (consumer.rate_limit(10, SECOND), route)
        } else {
            (consumer, route.concurrency(4))
        };
        let routes = Routes::new(Arc::clone(&starts)).on(route, work);
        let consumer = tokio::spawn(consumer.concurrency(8).tenant_concurrency(2).run_parallel(routes));
        sleep(2 * SECOND).await;
        assert_eq!(starts.lock().len(), 2);
        assert!(latency(&inbox, &starts, message("mail", "a").fairness_key("small")).await < SECOND);
        consumer.abort();
    }
}

#[tokio::test(start_paused = true)]
async fn backlog_without_a_tenant_delays_no_retry_or_delayed_job_of_a_tenant() {
    for route in [Route::subject("mail"), Route::subject("mail").concurrency(2)] {
        let (store, inbox, starts) = setup();
        enqueue(&inbox, jobs("mail", "bulk", 2_000)).await;
        let scenario = async {
            let delayed = message("mail", "fails").fairness_key("acme").delay(SECOND);
            assert!(latency(&inbox, &starts, delayed).await < 2 * SECOND);
            // Jitter can double the backoff.
            sleep(3 * SECOND).await;
            let starts = starts.lock();
            assert!(starts.iter().filter(|(text, _)| text == "fails").count() >= 2);
            assert!(starts.len() < 1_000);
        };
        let routes = Routes::new(Arc::clone(&starts)).on(route.backoff(SECOND, SECOND), work);
        run(&store, 4, routes, scenario).await;
    }
}

#[tokio::test(start_paused = true)]
async fn long_job_without_a_tenant_does_not_stop_the_delayed_jobs_of_tenants() {
    let (store, inbox, starts) = setup();
    let flood = jobs("mail", "bulk", 2_000).into_iter().enumerate();
    enqueue(&inbox, [message("mail", "long")]).await;
    enqueue(&inbox, flood.map(|(n, job)| job.fairness_key((n % 40).to_string()))).await;
    let scenario = async {
        sleep(SECOND).await;
        assert!(position(&starts, "long").is_some());
        let delayed = |text| message("mail", text).fairness_key("small").delay(SECOND);
        let waited = latency(&inbox, &starts, delayed("a")).await;
        assert!(waited < 3 * SECOND, "{waited:?}");

        // Version 0.2 stores such a job in the default lane.
        let (mut row, delay) = delayed("b").into_pending(inbox.group().clone());
        row.lane.clear();
        let mut tx = store.begin().await.unwrap();
        store.park_batch(&mut tx, &[(&row, delay)]).await.unwrap();
        store.commit(tx).await.unwrap();
        sleep(3 * SECOND).await;
        assert!(position(&starts, "b").is_some());
    };
    run(&store, 4, Routes::new(Arc::clone(&starts)).on("mail", work), scenario).await;
}

#[tokio::test(start_paused = true)]
async fn high_priority_gets_the_next_permits_of_a_shared_rate_limit() {
    let (store, inbox, starts) = setup();
    enqueue(&inbox, jobs("newsletter", "bulk", 1_500)).await;
    let route = |subject| Route::subject(subject).shared_rate_limit("provider", 10, SECOND);
    let routes = Routes::new(Arc::clone(&starts)).on(route("newsletter"), work);
    let scenario = async {
        for reset in jobs("reset", "reset", 30) {
            let waited = latency(&inbox, &starts, reset.priority(Priority::High)).await;
            assert!(waited < SECOND, "{waited:?}");
        }
        let burst = jobs("reset", "burst", 50).into_iter();
        enqueue(&inbox, burst.map(|job| job.priority(Priority::High))).await;
        sleep(7 * SECOND).await;
    };
    run(&store, 4, routes.on(route("reset"), work), scenario).await;
    let starts = starts.lock();
    let burst: Vec<usize> = (0..starts.len())
        .filter(|n| starts[*n].0.starts_with("burst"))
        .collect();
    assert!(burst.len() == 50 && burst[49] - burst[0] < 53, "{burst:?}");
}

#[tokio::test(start_paused = true)]
async fn high_priority_starts_soon_under_the_consumers_rate_limit() {
    let (inbox, starts) = (billing(), Starts::default());
    enqueue(&inbox, jobs("mail", "bulk", 500)).await;
    let consumer = Consumer::from_store(inbox.clone())
        .concurrency(16)
        .rate_limit(10, SECOND);
    tokio::spawn(consumer.run_parallel(Routes::new(Arc::clone(&starts)).on("mail", work)));
    sleep(5 * SECOND).await;
    assert!(starts.lock().len() >= 48);
    assert!(latency(&inbox, &starts, message("mail", "urgent").priority(Priority::High)).await < SECOND);
}

fn mixed_priorities() -> Vec<NewMessage> {
    let job = |text, priority| message("mail", text).priority(priority);
    vec![
        job("low", Priority::Low),
        job("normal", Priority::Normal),
        job("first of key", Priority::Low).ordering_key("key"),
        job("second of key", Priority::High).ordering_key("key"),
        job("tenant", Priority::High).fairness_key("acme"),
    ]
}

#[tokio::test]
async fn test_kit_runs_jobs_by_priority_and_key_order_comes_first() {
    let (inbox, starts) = (billing(), Starts::default());
    enqueue(&inbox, mixed_priorities()).await;
    let kit = TestKit::new(&inbox, Routes::new(Arc::clone(&starts)).on("mail", work));
    assert_eq!(kit.deliver([]).await.unwrap().processed, 5);
    let order = ["tenant", "normal", "low", "first of key", "second of key"].map(|text| position(&starts, text));
    assert!(order.is_sorted(), "{order:?}");
}

#[tokio::test]
async fn test_kit_retries_a_tenants_job_before_a_lower_priority() {
    let (inbox, starts) = (billing(), Starts::default());
    let low = message("mail", "low").priority(Priority::Low);
    enqueue(&inbox, [message("mail", "fails").fairness_key("acme"), low]).await;
    let routes = Routes::new(Arc::clone(&starts)).on(Route::subject("mail").attempts(2), work);
    let kit = TestKit::new(&inbox, routes).friendly();
    assert_eq!(kit.deliver([]).await.unwrap().failed, 2);
    assert_eq!(position(&starts, "low"), Some(2));
}

#[tokio::test(start_paused = true)]
async fn drain_reaches_low_priorities_although_high_ones_keep_coming_back() {
    let (inbox, starts) = (billing(), Starts::default());
    let endless = jobs("mail", "postpones", 10).into_iter();
    enqueue(&inbox, endless.map(|job| job.priority(Priority::High))).await;
    enqueue(&inbox, mixed_priorities()).await;
    let consumer = Consumer::from_store(inbox.clone()).until_drained();
    let counts = consumer.run_parallel(Routes::new(starts).on("mail", work)).await;
    assert_eq!(counts.unwrap().processed, 5);
}

#[tokio::test(start_paused = true)]
async fn small_tenant_is_among_the_next_200_jobs_behind_flooding_ones() {
    let mail = Route::subject("mail");
    for (tenants, route) in [
        (1, mail.clone()),
        (50, mail.clone()),
        (100, mail.clone()),
        (50, mail.concurrency(4)),
    ] {
        let (store, inbox, starts) = setup();
        let flood = jobs("mail", "bulk", 2_000).into_iter().enumerate();
        enqueue(
            &inbox,
            flood.map(|(n, job)| job.fairness_key((n % tenants).to_string())),
        )
        .await;
        let scenario = async {
            for small in ["a", "b", "c"] {
                sleep(SECOND / 5).await;
                let before = starts.lock().len();
                latency(&inbox, &starts, message("mail", small).fairness_key(small)).await;
                let overtakers = position(&starts, small).unwrap() - before;
                assert!(overtakers <= 200, "{tenants} {route:?}: {overtakers}");
            }
        };
        run(
            &store,
            16,
            Routes::new(Arc::clone(&starts)).on(route.clone(), work),
            scenario,
        )
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn tenant_alone_uses_every_worker_and_its_retries_block_nobody() {
    let (store, inbox, starts) = setup();
    let failing = jobs("mail", "fails", 1_500).into_iter();
    enqueue(&inbox, failing.map(|job| job.fairness_key("large"))).await;
    let scenario = async {
        sleep(SECOND).await;
        // Each job takes 20 ms, and five requests.
        assert!(starts.lock().len() > 16 * 30, "{}", starts.lock().len());
        for (small, tenant) in [("a", Some("a")), ("b", None)] {
            sleep(2 * SECOND).await;
            let mut job = message("mail", small);
            if let Some(tenant) = tenant {
                job = job.fairness_key(tenant);
            }
            let waited = latency(&inbox, &starts, job).await;
            assert!(waited < SECOND / 2, "{small}: {waited:?}");
        }
    };
    run(&store, 16, Routes::new(Arc::clone(&starts)).on("mail", work), scenario).await;
    let updates = store.updates.lock().unwrap();
    let mut delayed = updates
        .iter()
        .filter(|update| matches!(update.then, AfterUpdate::Due(delay) if !delay.is_zero()));
    assert!(delayed.all(|update| update.lane.as_deref() == Some("/stenants")));
}

#[tokio::test]
async fn job_cannot_have_both_kinds_of_key() {
    let inbox = billing();
    let mut tx = inbox.store().begin().await.unwrap();
    let job = message("mail", "a").fairness_key("acme").ordering_key("key");
    assert_eq!(
        inbox.enqueue(&mut tx, job).await.unwrap_err().kind(),
        ErrorKind::InvalidInput
    );
}

#[tokio::test(start_paused = true)]
async fn records_say_how_jobs_ended_and_why_attempts_failed() {
    async fn give_up(_: &mut Tx, _: Failed<Message>) -> Result<(), BoxError> {
        Ok(())
    }
    let inbox = billing();
    enqueue(
        &inbox,
        [message("mail", "sent"), message("mail", "fails"), message("spam", "x")],
    )
    .await;
    let routes = Routes::new(Starts::default())
        .on("mail", work)
        .or_else(give_up)
        .ignore("spam");
    let consumer = Consumer::from_store(inbox.clone()).attempts(7).until(sleep(5 * MINUTE));
    consumer.run_parallel(routes).await.unwrap();

    let resolution = async |id| {
        inbox
            .find(MessageId::new(id).unwrap())
            .await
            .unwrap()
            .unwrap()
            .resolution
    };
    assert_eq!(resolution("mail sent").await, Resolution::Processed);
    assert_eq!(resolution("spam x").await, Resolution::Ignored);
    let Resolution::FailureHandled(failures) = resolution("mail fails").await else {
        panic!("the failure handler did not finish the job");
    };
    let attempts: Vec<u32> = failures.iter().map(|failure| failure.attempt).collect();
    assert_eq!(attempts, [1, 4, 5, 6, 7]);
    assert!(failures.iter().all(|failure| failure.error.contains("500")));
}
