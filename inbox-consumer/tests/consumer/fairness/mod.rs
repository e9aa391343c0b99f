//! Which job a free worker gets. `tests/system/fairness.rs` runs the same scenarios on real stores.

#[allow(unreachable_pub, reason = "the system tests use this file as a library")]
#[path = "../../../../tests/system/support/fairness.rs"]
mod scenarios;
mod simulation;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use inbox_consumer::{Consumer, Route, Routes};
use inbox_core::store::internal::Hooked;
use inbox_core::{AfterUpdate, BoxError, Inbox, MemoryInbox, Message, NewMessage};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::floods::Requests;
use crate::kills::live;
use crate::route_policies::{WAIT, enqueue, message};
use crate::store::{Effects, Store, Tx};
use crate::timers::{Billing, MINUTE, SECOND, billing};

/// Returns an inbox on the same store, whose requests take a millisecond each.
fn distant(inbox: &Billing) -> Inbox<Hooked<MemoryInbox<Effects>, Requests>> {
    let (store, hook) = (inbox.store().clone(), Requests::default());
    Inbox::new(Hooked { store, hook }, "billing").unwrap()
}

macro_rules! scenarios {
    ($($name:ident),+) => {$(
        #[tokio::test(start_paused = true)]
        async fn $name() {
            scenarios::$name(&distant(&billing())).await;
        }
    )+};
}

scenarios!(
    slow_tenant_leaves_workers_to_the_others,
    retries_on_a_limited_route_keep_their_tenants,
    skipped_jobs_keep_their_tenants,
    unlimited_part_of_a_split_route_is_not_throttled,
    versions_do_not_pass_a_split_backlog_back_and_forth,
    short_lived_processes_serve_different_tenants,
    urgent_job_passes_the_jobs_that_were_read_ahead,
    job_that_runs_alone_is_the_only_leased_one,
    lone_tenant_without_a_limit_uses_every_worker,
    tenant_limit_holds_and_spares_jobs_without_a_tenant
);

#[tokio::test(start_paused = true)]
async fn tenants_at_most_double_the_requests() {
    let inbox = distant(&billing());
    scenarios::tenants_at_most_double_the_requests(&inbox, async || inbox.store().hook.0.load(Relaxed)).await;
}

#[tokio::test(start_paused = true)]
async fn tenant_at_its_limit_delays_nobody() {
    scenarios::tenant_at_its_limit_delays_nobody(&distant(&billing()), 2_000).await;
}

fn jobs_of(tenant: &str, count: usize) -> impl Iterator<Item = NewMessage> {
    (0..count).map(move |number| message("work", &format!("{tenant} {number}")).fairness_key(tenant))
}

const TIMEOUT: Duration = Duration::from_secs(5);

/// Returns how long eight workers need for 90 healthy jobs, which arrive `head_start` after the slow tenant's.
async fn time_of_healthy_jobs(slow_jobs: usize, head_start: Duration, has_step: bool) -> Duration {
    type Finished = Arc<Mutex<usize>>;
    async fn call(name: String, finished: &Finished) -> Result<(), BoxError> {
        if name.starts_with("dead") {
            std::future::pending::<()>().await;
        }
        sleep(SECOND / 3).await;
        *finished.lock() += 1;
        Ok(())
    }
    async fn handle(_: &mut Tx, name: String, finished: &Finished) -> Result<(), BoxError> {
        call(name, finished).await
    }
    let (inbox, finished) = (billing(), Finished::default());
    enqueue(&inbox, jobs_of("dead", slow_jobs)).await;
    let routes = Routes::new(Arc::clone(&finished));
    let routes = if has_step {
        routes.on_step("work", call)
    } else {
        routes.on("work", handle)
    };
    let consumer = Consumer::from_store(distant(&inbox)).concurrency(8);
    let script = async {
        if !head_start.is_zero() {
            sleep(head_start).await;
        }
        let enqueued_at = Instant::now();
        enqueue(&inbox, ["a", "b", "c"].iter().flat_map(|tenant| jobs_of(tenant, 30))).await;
        WAIT.until("the healthy jobs", || *finished.lock() == 90).await;
        enqueued_at.elapsed()
    };
    tokio::select! {
        biased;
        time = script => time,
        ended = Box::pin(consumer.handler_timeout(TIMEOUT).run_parallel(routes)) => panic!("{ended:?}"),
    }
}

/// The slow tenant keeps its share of two workers, which costs the healthy jobs 1.3 s. If it came first, they also wait
/// for the rest of one timeout. With the last head start, the slow tenant's retries are due too.
#[tokio::test(start_paused = true)]
async fn healthy_jobs_finish_within_one_timeout_of_their_time_alone() {
    for has_step in [true, false] {
        for head_start in [Duration::ZERO, 2 * SECOND, 4 * TIMEOUT + 3 * SECOND] {
            let alone = time_of_healthy_jobs(0, head_start, has_step).await;
            let beside = time_of_healthy_jobs(200, head_start, has_step).await;
            assert!(
                beside <= alone + TIMEOUT,
                "{beside:?} instead of {alone:?} (step: {has_step}, head start: {head_start:?})"
            );
        }
    }
}

/// A job crashes its process two seconds after each start, while another route gets five jobs per second. The first two
/// crashes can strand those for one lease. From then on, the job runs alone, and they wait only for it and the restart.
#[tokio::test(start_paused = true)]
async fn crashing_job_delays_other_routes_for_at_most_one_lease() {
    const LEASE: Duration = Duration::from_secs(30);
    const CRASH_AND_RESTART: Duration = Duration::from_secs(5);

    #[derive(Default)]
    struct State {
        crash: Notify,
        finished_at: Mutex<HashMap<String, Instant>>,
    }
    async fn call(name: String, state: &Arc<State>) -> Result<(), BoxError> {
        if name == "crashes" {
            sleep(2 * SECOND).await;
            state.crash.notify_one();
            std::future::pending::<()>().await;
        }
        state.finished_at.lock().insert(name, Instant::now());
        Ok(())
    }
    async fn handle(_: &mut Tx, name: String, state: &Arc<State>) -> Result<(), BoxError> {
        call(name, state).await
    }

    for has_step in [true, false] {
        let (inbox, state, crashes) = (billing(), Arc::<State>::default(), Mutex::new(0));
        enqueue(&inbox, [message("reports", "crashes")]).await;
        let restarts = async {
            loop {
                let (routes, reports) = (Routes::new(Arc::clone(&state)), Route::subject("reports").attempts(6));
                let routes = if has_step {
                    routes.on_step(reports, call).on_step("mails", call)
                } else {
                    routes.on(reports, handle).on("mails", handle)
                };
                Box::pin(live(&inbox, routes, None, state.crash.notified())).await;
                *crashes.lock() += 1;
                sleep(SECOND).await;
            }
        };
        let mails = async {
            let (start, mut mails) = (Instant::now(), Vec::new());
            while inbox.count_pending().await.unwrap().dead == 0 {
                assert!(start.elapsed() < 10 * MINUTE, "the crashes do not end");
                let name = mails.len().to_string();
                enqueue(&inbox, [message("mails", &name)]).await;
                mails.push((name, Instant::now(), *crashes.lock()));
                sleep(SECOND / 5).await;
            }
            WAIT.until("the mails", || state.finished_at.lock().len() == mails.len())
                .await;
            mails
        };
        let mails = tokio::select! {
            () = restarts => unreachable!(),
            mails = mails => mails,
        };

        assert!(*crashes.lock() >= 5);
        for (name, enqueued_at, earlier_crashes) in mails {
            let waited = state.finished_at.lock()[&name] - enqueued_at;
            let stranded = if earlier_crashes < 2 { LEASE } else { Duration::ZERO };
            assert!(
                waited <= stranded + CRASH_AND_RESTART,
                "a mail that came after {earlier_crashes} crashes waited for {waited:?} (step: {has_step})"
            );
        }
    }
}

/// A job can meet its tenant's limit and its route's, and a delayed job or a retry must also reach its tenant's lane.
#[tokio::test(start_paused = true)]
async fn job_moves_at_most_once_per_attempt() {
    async fn fail_once((): (), (): &(), job: &Message) -> Result<(), BoxError> {
        sleep(SECOND / 20).await;
        if job.attempt == 1 { Err("500".into()) } else { Ok(()) }
    }
    let work = Route::subject("work");
    for route in [work.clone(), work.clone().concurrency(3), work.rate_limit(40, SECOND)] {
        for delay in [Duration::ZERO, SECOND] {
            let store = Store::with_checkpoints();
            let inbox = Inbox::new(store.memory.clone(), "billing").unwrap();
            let jobs = jobs_of("large", 100)
                .chain(jobs_of("medium", 30))
                .chain(jobs_of("small", 3));
            enqueue(&inbox, jobs.map(|job| job.delay(delay))).await;
            let (hook, updates) = (Requests::default(), Arc::clone(&store.updates));
            let consumer = Consumer::from_store(Inbox::new(Hooked { store, hook }, "billing").unwrap());
            let consumer = consumer.concurrency(8).tenant_concurrency(2).backoff(SECOND, SECOND);
            let routes = Routes::new(()).on_step(route.clone(), fail_once);
            let counts = consumer.until(sleep(30 * SECOND)).run_parallel(routes).await;
            assert_eq!(counts.unwrap().processed, 133, "{route:?} {delay:?}");

            let mut moves = HashMap::<_, usize>::new();
            for update in updates.lock().unwrap().iter() {
                let moves = moves.entry(update.id).or_default();
                match update.then {
                    _ if update.error.is_some() => *moves = 0,
                    AfterUpdate::Due(_) => *moves += 1,
                    _ => {}
                }
                assert!(*moves <= 1, "{route:?} {delay:?}: a second move, {update:?}");
            }
        }
    }
}
