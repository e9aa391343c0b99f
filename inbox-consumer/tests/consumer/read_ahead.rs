//! A flood of jobs for a limited route must not delay other routes. Time and store latency are simulated.

use std::sync::Arc;
use std::time::Duration;

use inbox_consumer::{Consumer, Route, Routes};
use inbox_core::store::internal::{Call, CallKind, Hook, Hooked};
use inbox_core::{BoxError, Inbox, Pending, PendingMessage, PendingState, Result, Transactions, Update};
use inbox_test_support::OneMessage;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::route_policies::{WAIT, enqueue, message};
use crate::store::{Store, Tx};
use crate::timers::{Billing, MINUTE, SECOND, billing};

const FLOOD: usize = 1_000;
const MILLISECOND: Duration = Duration::from_millis(1);
const LEASE: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy)]
enum Limit {
    Concurrency(usize),
    PerSecond(u32),
}

/// Where a limited job spends its time.
#[derive(Debug, Clone, Copy)]
enum Work {
    Handler,
    Step,
    LeasedStep { attempts: u32 },
}

/// The consumer's second route.
#[derive(Debug, Clone, Copy)]
enum Other {
    Absent,
    Ignored,
    Unlimited,
    Limited,
    SingleAttempt,
}

#[derive(Debug, Clone, Copy)]
struct Case {
    workers: usize,
    batch: usize,
    limit: Limit,
    job_millis: u32,
    latency_millis: u32,
    work: Work,
    other: Other,
    /// The number of ordering keys in the flood, or 0 for none.
    keys: usize,
}

/// Five workers and a limit of three, on a store whose small dequeues barely outpace the route.
const TYPICAL: Case = Case {
    workers: 5,
    batch: 1,
    limit: Limit::Concurrency(3),
    job_millis: 20,
    latency_millis: 10,
    work: Work::Step,
    other: Other::Unlimited,
    keys: 0,
};

#[derive(Default)]
struct Observed {
    /// The numbers of the limited jobs, in the order in which they started.
    started: Vec<usize>,
    running: usize,
    max_running: usize,
    /// For each job of the other route, how many limited jobs had started before it.
    ran_first: Vec<usize>,
    requests: usize,
    writes: usize,
    has_crashed: bool,
}

/// One consumer process. As a hook, it delays and counts the store's requests.
#[derive(Clone)]
struct Instance {
    case: Case,
    observed: Arc<Mutex<Observed>>,
}

impl<S: Sync> Hook<S> for Instance {
    async fn around<T: Send>(&self, _: &S, call: Call, work: impl Future<Output = Result<T>> + Send) -> Result<T> {
        sleep(self.case.latency_millis * MILLISECOND).await;
        let has_crashed = {
            let mut observed = self.observed.lock();
            observed.requests += 1;
            observed.writes += usize::from(call.kind == CallKind::Commit);
            observed.has_crashed
        };
        if has_crashed {
            std::future::pending::<()>().await;
        }
        work.await
    }
}

async fn limited_step(text: String, instance: &Instance) -> Result<(), BoxError> {
    let number: u32 = text.parse()?;
    {
        let mut observed = instance.observed.lock();
        observed.started.push(number as usize);
        observed.running += 1;
        observed.max_running = observed.max_running.max(observed.running);
    }
    // Vary the duration by up to 20%, so that the workers do not finish in lockstep.
    sleep(instance.case.job_millis * MILLISECOND * (8 + number * 7 % 5) / 10).await;
    instance.observed.lock().running -= 1;
    Ok(())
}

async fn limited_handler(_: &mut Tx, text: String, instance: &Instance) -> Result<(), BoxError> {
    limited_step(text, instance).await
}

async fn other_handler(_: &mut Tx, text: String, instance: &Instance) -> Result<(), BoxError> {
    {
        let observed = &mut *instance.observed.lock();
        observed.ran_first.push(observed.started.len());
    }
    if text.starts_with("slow") {
        sleep(2 * SECOND).await;
    }
    Ok(())
}

impl Case {
    /// Returns a store with `jobs` limited jobs, followed by one job for the other route if that route has a handler.
    async fn flood(self, jobs: usize) -> Billing {
        let inbox = billing();
        self.fill(&inbox, jobs).await;
        inbox
    }

    async fn fill(self, inbox: &Billing, jobs: usize) {
        let job = |number: usize| {
            let job = message("limited", &number.to_string());
            match number.checked_rem(self.keys) {
                Some(key) => job.ordering_key(key.to_string()),
                None => job,
            }
        };
        enqueue(inbox, (0..jobs).map(job)).await;
        if !matches!(self.other, Other::Absent | Other::Ignored) {
            enqueue(inbox, [message("other", "last")]).await;
        }
    }

    fn routes(self, instance: Instance) -> Routes<Tx, Instance> {
        let (routes, route) = (Routes::new(instance), Route::subject("limited"));
        let route = match self.limit {
            Limit::Concurrency(jobs) => route.concurrency(jobs),
            Limit::PerSecond(runs) => route.rate_limit(runs, SECOND),
        };
        let routes = match self.work {
            Work::Handler => routes.on(route, limited_handler),
            Work::Step => routes.on_step(route, limited_step),
            Work::LeasedStep { attempts } => routes.on_step(route.attempts(attempts), limited_step).leased(LEASE),
        };
        match self.other {
            Other::Absent => routes,
            Other::Ignored => routes.ignore("other"),
            Other::Unlimited => routes.on("other", other_handler),
            Other::Limited => routes.on(Route::subject("other").concurrency(1), other_handler),
            Other::SingleAttempt => routes.on(Route::subject("other").attempts(1), other_handler),
        }
    }

    /// Runs a consumer, and crashes it when `end` completes.
    async fn run(self, inbox: &Billing, end: impl AsyncFnOnce(&Mutex<Observed>)) -> Observed {
        self.run_on(inbox.store().clone(), end).await
    }

    async fn run_on<S>(self, store: S, end: impl AsyncFnOnce(&Mutex<Observed>)) -> Observed
    where
        S: Transactions<Tx = Tx> + Pending,
    {
        let observed = Arc::<Mutex<Observed>>::default();
        let instance = Instance {
            case: self,
            observed: Arc::clone(&observed),
        };
        let hook = instance.clone();
        let consumer = Consumer::from_store(Inbox::new(Hooked { store, hook }, "billing").unwrap());
        let consumer = consumer.concurrency(self.workers).batch(self.batch);
        tokio::select! {
            ended = consumer.run_parallel(self.routes(instance)) => panic!("{ended:?}"),
            () = end(&observed) => {}
        }
        let crashed = Observed {
            has_crashed: true,
            ..Observed::default()
        };
        std::mem::replace(&mut *observed.lock(), crashed)
    }

    /// Runs a consumer until only dead letters are left.
    async fn drain(self, inbox: &Billing) -> Observed {
        let drained = async |_: &Mutex<Observed>| {
            for _ in 0..5 * 60 * 10 {
                let counts = inbox.count_pending().await.unwrap();
                if counts.waiting + counts.running == 0 {
                    return;
                }
                sleep(SECOND / 10).await;
            }
            panic!("jobs are left after five minutes: {self:?}");
        };
        self.run(inbox, drained).await
    }

    fn assert_limit_held(self, observed: &Observed) {
        if let Limit::Concurrency(limit) = self.limit {
            assert!(observed.max_running <= limit, "{self:?}: {}", observed.max_running);
        }
    }
}

/// Asserts for each case that the job behind the flood starts before a third of the flood has.
async fn assert_other_job_overtakes(cases: impl IntoIterator<Item = Case>) {
    let (mut late, mut count, mut worst) = (Vec::new(), 0, 0);
    for case in cases {
        let is_decided = |observed: &Observed| !observed.ran_first.is_empty() || observed.started.len() >= FLOOD / 3;
        let decided = async |observed: &Mutex<Observed>| {
            WAIT.until("the other job", || is_decided(&observed.lock())).await;
        };
        let observed = case.run(&case.flood(FLOOD).await, decided).await;
        case.assert_limit_held(&observed);
        let ran_first = observed.ran_first.first().copied().unwrap_or(observed.started.len());
        (count, worst) = (count + 1, worst.max(ran_first));
        if ran_first >= FLOOD / 3 {
            late.push(format!("{case:?}"));
        }
    }
    println!("{count} cases, in which at most {worst} jobs ran first");
    assert!(late.is_empty(), "{} cases are late:\n{}", late.len(), late.join("\n"));
}

/// Returns every combination of the arguments, with the work in a handler and in a step.
fn matrix(limits: &[(usize, Limit)], job_millis: &[u32], latency_millis: &[u32]) -> Vec<Case> {
    let mut cases = Vec::new();
    for &(workers, limit) in limits {
        for &job_millis in job_millis {
            for &latency_millis in latency_millis {
                cases.extend([Work::Handler, Work::Step].map(|work| Case {
                    workers,
                    limit,
                    job_millis,
                    latency_millis,
                    work,
                    ..TYPICAL
                }));
            }
        }
    }
    cases
}

#[tokio::test(start_paused = true)]
async fn job_overtakes_a_flood_under_a_concurrency_limit() {
    let limits = [(2, 1), (5, 3), (16, 15)].map(|(workers, limit)| (workers, Limit::Concurrency(limit)));
    assert_other_job_overtakes(matrix(&limits, &[20, 200], &[1, 10])).await;
}

#[tokio::test(start_paused = true)]
async fn job_overtakes_a_flood_under_a_rate_limit() {
    let limits = [(5, 50), (16, 200)].map(|(workers, runs)| (workers, Limit::PerSecond(runs)));
    assert_other_job_overtakes(matrix(&limits, &[20], &[1, 10])).await;
}

#[tokio::test(start_paused = true)]
async fn job_overtakes_a_flood_in_other_configurations() {
    let other = Other::Limited;
    let cases = [
        Case { keys: 500, ..TYPICAL },
        Case { other, ..TYPICAL },
        Case {
            batch: 10,
            keys: 50,
            work: Work::Handler,
            ..TYPICAL
        },
        Case {
            workers: 64,
            limit: Limit::Concurrency(63),
            ..TYPICAL
        },
    ];
    assert_other_job_overtakes(cases).await;
}

#[tokio::test(start_paused = true)]
async fn full_matrix_of_concurrency_limits() {
    let limits = |workers| (1..workers).map(move |limit| (workers, Limit::Concurrency(limit)));
    let limits: Vec<_> = [2, 5, 10, 16].into_iter().flat_map(limits).collect();
    assert_other_job_overtakes(matrix(&limits, &[20, 50, 200], &[1, 3, 10])).await;
}

#[tokio::test(start_paused = true)]
async fn full_matrix_of_rate_limits() {
    let limits = [2, 5, 16].map(|workers| [10, 50, 100, 200, 500].map(|runs| (workers, Limit::PerSecond(runs))));
    let mut cases = matrix(limits.as_flattened(), &[20, 50, 200], &[1, 3, 10]);
    // A rate limit protects other routes only if it leaves a worker idle. A job also needs a dequeue and three
    // requests for its transaction.
    cases.retain(|case| {
        let millis = (case.job_millis + 4 * case.latency_millis) as usize;
        matches!(case.limit, Limit::PerSecond(runs) if runs as usize * millis <= (case.workers - 1) * 1_000)
    });
    assert_other_job_overtakes(cases).await;
}

#[tokio::test(start_paused = true)]
async fn flood_keeps_its_limit_and_key_order_and_needs_linear_requests() {
    const KEYS: usize = 100;
    for (keys, batch, work) in [(0, 1, Work::Step), (KEYS, 1, Work::Step), (KEYS, 10, Work::Handler)] {
        let case = Case {
            batch,
            work,
            keys,
            ..TYPICAL
        };
        let mut requests = Vec::new();
        for jobs in [200, 400, 600] {
            let mut observed = case.drain(&case.flood(jobs).await).await;
            case.assert_limit_held(&observed);
            for key in 0..keys {
                let of_key = observed.started.iter().filter(|number| *number % keys == key);
                assert!(of_key.is_sorted(), "key {key}");
            }
            observed.started.sort_unstable();
            assert_eq!(observed.started, (0..jobs).collect::<Vec<_>>());
            requests.push(observed.requests);
        }
        println!("{keys} keys: {requests:?} requests");
        let (second_200, third_200) = (requests[1] - requests[0], requests[2] - requests[1]);
        assert!(10 * third_200 <= 11 * second_200, "{case:?}: {requests:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_route_needs_at_most_a_tenth_more_writes_than_in_0_1_9() {
    const JOBS: usize = 300;
    let mut excessive = Vec::new();
    for (limit, work, other, writes_in_0_1_9) in [
        (Limit::Concurrency(3), Work::Step, Other::Absent, 811),
        (Limit::Concurrency(4), Work::Step, Other::Ignored, 474),
        (Limit::Concurrency(3), Work::Handler, Other::Absent, 883),
        (Limit::PerSecond(50), Work::Step, Other::Absent, 699),
    ] {
        let case = Case {
            limit,
            work,
            other,
            ..TYPICAL
        };
        let writes = case.drain(&case.flood(JOBS).await).await.writes;
        println!("{case:?}: {writes} writes");
        excessive.extend((10 * writes > 11 * writes_in_0_1_9).then_some((case, writes)));
    }
    assert!(excessive.is_empty(), "{excessive:?}");
}

fn failure(job: &PendingMessage) -> Update {
    let update = Update::release(job.message.lease());
    update.attempts(job.message.attempt + 1).error("500")
}

/// Crashes a consumer at several points of a flood, and lets another finish it. Returns the most jobs that one crash
/// dead-lettered before they had started. Each job has already failed `failures` times.
async fn most_unstarted_dead_letters(work: Work, failures: u32) -> usize {
    const JOBS: u32 = 150;
    let (case, mut most) = (Case { work, ..TYPICAL }, 0);
    for crash_millis in [125, 205, 245, 285] {
        let inbox = case.flood(JOBS as usize).await;
        let store = inbox.store();
        for _ in 0..failures {
            for job in store.take(inbox.group(), JOBS + 1, MINUTE).await.unwrap() {
                let (key, failure) = (job.key(), failure(&job));
                assert!(store.update_one(key.group(), failure).await.unwrap());
            }
        }
        let before = case
            .run(&inbox, async |_| sleep(crash_millis * MILLISECOND).await)
            .await;
        let after = case.drain(&inbox).await;
        most = most.max(unstarted_dead_letters(&inbox, [before, after]).await);
    }
    most
}

async fn unstarted_dead_letters(inbox: &Billing, runs: [Observed; 2]) -> usize {
    let dead = inbox.list_pending(PendingState::Dead, None, 1_000).await.unwrap();
    let has_started = |id: &str| {
        let mut started = runs.iter().flat_map(|run| &run.started);
        started.any(|number| id == format!("limited {number}"))
    };
    dead.iter().filter(|job| !has_started(&job.message.original_id)).count()
}

#[tokio::test(start_paused = true)]
async fn crash_spares_last_attempts_that_wait_behind_a_flood() {
    const RETRIES: usize = 200;
    let mut excessive = Vec::new();
    for fresh in [100, 170] {
        let case = Case {
            work: Work::LeasedStep { attempts: 2 },
            ..TYPICAL
        };
        let inbox = billing();
        let (store, job) = (inbox.store(), |number: usize| message("limited", &number.to_string()));
        enqueue(&inbox, (fresh..fresh + RETRIES).map(job)).await;
        let retries = store.take(inbox.group(), u32::MAX, MINUTE).await.unwrap();
        enqueue(&inbox, (0..fresh).map(job)).await;
        sleep(MILLISECOND).await;
        for retry in &retries {
            let (key, failure) = (retry.key(), failure(retry));
            assert!(store.update_one(key.group(), failure).await.unwrap());
        }
        let first_retry_is_leased = async |_: &Mutex<Observed>| loop {
            let leased = inbox.list_pending(PendingState::Running, None, 1_000).await.unwrap();
            if leased.iter().any(|job| job.message.attempt > 0) {
                break;
            }
            sleep(5 * MILLISECOND).await;
        };
        let runs = [case.run(&inbox, first_retry_is_leased).await, case.drain(&inbox).await];
        let dead = unstarted_dead_letters(&inbox, runs).await;
        println!("behind {fresh} fresh jobs: {dead} dead letters");
        excessive.extend((dead > 0).then_some((fresh, dead)));
    }
    assert!(excessive.is_empty(), "{excessive:?}");
}

#[tokio::test(start_paused = true)]
async fn crash_dead_letters_no_unstarted_job() {
    for (work, failures) in [
        (Work::Step, 0),
        (Work::LeasedStep { attempts: 1 }, 0),
        (Work::LeasedStep { attempts: 2 }, 0),
        (Work::LeasedStep { attempts: 2 }, 1),
    ] {
        let dead = most_unstarted_dead_letters(work, failures).await;
        assert_eq!(dead, 0, "{work:?} after {failures} failures");
    }
}

#[tokio::test(start_paused = true)]
async fn crash_spares_single_attempts_that_a_large_dequeue_has_leased() {
    let case = Case {
        work: Work::LeasedStep { attempts: 2 },
        other: Other::SingleAttempt,
        ..TYPICAL
    };
    let inbox = case.flood(70).await;
    enqueue(&inbox, (0..100).map(|number| message("other", &number.to_string()))).await;
    let reached = async |observed: &Mutex<Observed>| {
        let wait = WAIT.every_millis(1);
        wait.until("the other route", || !observed.lock().ran_first.is_empty())
            .await;
    };
    case.run(&inbox, reached).await;
    case.drain(&inbox).await;
    let dead = inbox.count_pending().await.unwrap().dead;
    assert!(dead <= case.workers as u64, "{dead}");
}

#[tokio::test(start_paused = true)]
async fn slow_jobs_behind_a_flood_are_returned_to_the_store() {
    let inbox = TYPICAL.flood(300).await;
    let slow = (0..300).map(|number| message("other", &format!("slow {number}")));
    enqueue(&inbox, slow).await;
    let watch = async |_: &Mutex<Observed>| {
        sleep(15 * SECOND).await;
        assert!(inbox.count_pending().await.unwrap().running <= TYPICAL.workers as u64);
    };
    TYPICAL.run(&inbox, watch).await;
}

#[tokio::test(start_paused = true)]
async fn consumer_does_not_read_ahead_while_its_own_rate_limit_stops_every_route() {
    let inbox = TYPICAL.flood(300).await;
    let instance = Instance {
        case: TYPICAL,
        observed: Arc::default(),
    };
    let consumer = Consumer::from_store(inbox.clone()).concurrency(TYPICAL.workers);
    let run = consumer.rate_limit(10, SECOND).until(sleep(8 * SECOND));
    let watch = async {
        for _ in 0..7 {
            sleep(SECOND).await;
            let leased = inbox.count_pending().await.unwrap().running;
            assert!(leased <= 2 * TYPICAL.workers as u64, "{leased}");
        }
    };
    tokio::join!(run.run_parallel(TYPICAL.routes(instance)), watch)
        .0
        .unwrap();
}

/// Returns how long it takes to start every job of a flood.
async fn flood_duration(other: Other, has_checkpoints: bool) -> Duration {
    const JOBS: usize = 600;
    let (case, store, start) = (Case { other, ..TYPICAL }, Store::new(), Instant::now());
    let inbox = Inbox::new(store.memory.clone(), "billing").unwrap();
    case.fill(&inbox, JOBS).await;
    let all_started = async |observed: &Mutex<Observed>| {
        WAIT.until("the flood", || observed.lock().started.len() == JOBS).await;
    };
    if has_checkpoints {
        case.run(&inbox, all_started).await;
    } else {
        case.run_on(store, all_started).await;
    }
    start.elapsed()
}

#[tokio::test(start_paused = true)]
async fn second_route_slows_a_flood_by_at_most_a_fifth() {
    for has_checkpoints in [true, false] {
        let alone = flood_duration(Other::Absent, has_checkpoints).await;
        let beside_other = flood_duration(Other::Unlimited, has_checkpoints).await;
        println!("checkpoints: {has_checkpoints}, {alone:?} alone, {beside_other:?} beside another route");
        assert!(5 * beside_other <= 6 * alone);
    }
}
