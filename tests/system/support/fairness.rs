//! Which job a free worker gets, on any store. The tests of `inbox-consumer` include this file for the in-memory store.
//!
//! Slow jobs wait at a gate or have a minimum duration, and the checks count jobs, so a slow machine fails none of them.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use inbox_consumer::{Broker, Consumer, Route, Routes};
use inbox_core::{
    AfterUpdate, BoxError, Inbox, MessageId, NewMessage, Pending, PendingMessage, PendingState, Priority, Transactions,
    Update,
};
use inbox_test_support::{OneMessage, Wait};
use tokio::sync::Semaphore;
use tokio::time::sleep;

const WAIT: Wait = Wait::seconds(120);
const SECOND: Duration = Duration::from_secs(1);
const WORKERS: usize = 4;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A busy consumer needs less than half of this time to discover a new lane.
const DISCOVERY: Duration = SECOND;

/// Where a job does its work. A consumer reads ahead only if no route has a step.
#[derive(Debug, Clone, Copy)]
enum Work {
    InStep,
    InHandler,
}

impl Work {
    const ALL: [Self; 2] = [Self::InStep, Self::InHandler];

    fn routes<Tx: Send + 'static>(self, log: &Log, routes: impl IntoIterator<Item = Route>) -> Routes<Tx, Log> {
        async fn handle<Tx>(_: &mut Tx, name: String, log: &Log) -> Result<(), BoxError> {
            run(name, log).await
        }
        let add = |routes: Routes<Tx, Log>, route| match self {
            Self::InStep => routes.on_step(route, run),
            Self::InHandler => routes.on(route, handle),
        };
        routes.into_iter().fold(Routes::new(log.clone()), add)
    }
}

#[derive(Clone)]
struct Log {
    /// The name of each job that has started.
    starts: Arc<Mutex<Vec<String>>>,
    /// Each permit lets one gated job finish. Closing the gate lets all of them finish.
    gate: Arc<Semaphore>,
}

impl Log {
    fn new() -> Self {
        Self {
            starts: Arc::default(),
            gate: Arc::new(Semaphore::new(0)),
        }
    }

    fn starts(&self) -> Vec<String> {
        self.starts.lock().unwrap().clone()
    }

    /// Returns how many jobs have started whose names begin with `prefix`.
    fn count(&self, prefix: &str) -> usize {
        let starts = self.starts.lock().unwrap();
        starts.iter().filter(|name| name.starts_with(prefix)).count()
    }
}

/// Runs a job. The first word of its name says how long it takes.
async fn run(name: String, log: &Log) -> Result<(), BoxError> {
    log.starts.lock().unwrap().push(name.clone());
    match name.split(' ').next() {
        Some("gated") => drop(log.gate.acquire().await.map(tokio::sync::SemaphorePermit::forget)),
        Some("slow") => sleep(SECOND / 10).await,
        Some("news") => sleep(SECOND / 2).await,
        _ => {}
    }
    Ok(())
}

/// Returns jobs with the names `NAME 0`, `NAME 1` and so on.
fn jobs(subject: &str, name: &str, count: usize) -> Vec<NewMessage> {
    let job = |name: String| NewMessage::new(&name, name.clone()).unwrap().subject(subject);
    (0..count).map(|number| job(format!("{name} {number}"))).collect()
}

fn of_tenant(tenant: &str, jobs: Vec<NewMessage>) -> Vec<NewMessage> {
    jobs.into_iter().map(|job| job.fairness_key(tenant)).collect()
}

/// Returns `count` quick jobs for each of so many tenants. A job's name is `quick TENANT NUMBER`.
fn of_tenants(tenants: usize, count: usize) -> Vec<NewMessage> {
    let of = |tenant: usize| of_tenant(&tenant.to_string(), jobs("work", &format!("quick {tenant}"), count));
    (0..tenants).flat_map(of).collect()
}

async fn enqueue<S: Transactions + Pending>(inbox: &Inbox<S>, jobs: Vec<NewMessage>) {
    for page in jobs.chunks(100) {
        let mut tx = inbox.store().begin().await.unwrap();
        inbox.enqueue_batch(&mut tx, page.to_vec()).await.unwrap();
        inbox.store().commit(tx).await.unwrap();
    }
}

async fn waiting<S: Pending>(inbox: &Inbox<S>) -> Vec<PendingMessage> {
    inbox.list_pending(PendingState::Waiting, None, 1_000).await.unwrap()
}

/// Runs a consumer with so many `workers` beside `script`.
async fn beside<S: Transactions, T>(
    inbox: &Inbox<S>,
    workers: usize,
    log: &Log,
    routes: Routes<S::Tx, Log>,
    script: impl Future<Output = T>,
) -> T {
    run_beside(
        Consumer::from_store(inbox.clone()).concurrency(workers),
        log,
        routes,
        script,
    )
    .await
}

/// Opens the gate after `script`, so that the consumer can stop.
async fn run_beside<S: Transactions, T>(
    consumer: Consumer<impl Broker, S>,
    log: &Log,
    routes: Routes<S::Tx, Log>,
    script: impl Future<Output = T>,
) -> T {
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let consumer = consumer.poll_interval(POLL_INTERVAL).handler_timeout(600 * SECOND);
    let run = consumer.until(async move { drop(stopped.await) }).run_parallel(routes);
    let script = async move {
        let result = script.await;
        drop(stop);
        log.gate.close();
        result
    };
    let (ended, result) = tokio::join!(Box::pin(run), Box::pin(script));
    ended.unwrap();
    result
}

/// One tenant's jobs never finish by themselves. If they came first and took every worker, they time out once.
pub async fn slow_tenant_leaves_workers_to_the_others<S: Transactions + Pending>(inbox: &Inbox<S>) {
    const HEALTHY: usize = 90;
    for work in Work::ALL {
        for timeouts in [0, WORKERS] {
            let inbox = &inbox.for_group(format!("slow-{work:?}-{timeouts}")).unwrap();
            let log = Log::new();
            enqueue(inbox, of_tenant("dead", jobs("work", "gated", 100))).await;
            if timeouts == 0 {
                enqueue(inbox, of_tenants(3, HEALTHY / 3)).await;
            }
            let is_stuck = || log.count("gated") >= timeouts + WORKERS;
            let script = async {
                if timeouts > 0 {
                    WAIT.until("a job on each worker", || log.count("gated") == WORKERS)
                        .await;
                    enqueue(inbox, of_tenants(3, HEALTHY / 3)).await;
                    sleep(DISCOVERY).await;
                    log.gate.add_permits(timeouts);
                }
                WAIT.until("the healthy jobs", || log.count("quick") == HEALTHY || is_stuck())
                    .await;
                log.count("quick")
            };
            let started = beside(inbox, WORKERS, &log, work.routes(&log, ["work".into()]), script).await;
            assert_eq!(
                started, HEALTHY,
                "the slow tenant took every worker before the healthy jobs had run ({work:?}, {timeouts} timeouts)"
            );
        }
    }
}

/// The jobs of a flood, and then the only job of another tenant.
fn flood_and_small_tenant() -> Vec<NewMessage> {
    let large = of_tenant("large", jobs("work", "slow large", 300));
    [large, of_tenant("small", jobs("work", "slow small", 1))].concat()
}

/// Checks that the small tenant's job is among the first to start. Two workers need 2.5 s for the jobs that may
/// overtake it, which is ample time to move the whole flood to another lane.
async fn assert_small_tenant_is_early<S: Transactions>(inbox: &Inbox<S>, work: Work, route: Route) {
    const MAX_OVERTAKERS: usize = 50;
    let log = Log::new();
    let script = async {
        let is_decided = || log.count("slow small") > 0 || log.count("slow large") > MAX_OVERTAKERS;
        WAIT.until("the small tenant", is_decided).await;
    };
    beside(inbox, WORKERS, &log, work.routes(&log, [route.clone()]), script).await;
    let overtakers = log.starts().iter().position(|name| name == "slow small 0");
    assert!(
        overtakers.is_some_and(|count| count <= MAX_OVERTAKERS),
        "the small tenant waited behind more than {MAX_OVERTAKERS} jobs of another ({work:?}, {route:?})"
    );
}

pub async fn retries_on_a_limited_route_keep_their_tenants<S: Transactions + Pending>(inbox: &Inbox<S>) {
    async fn fail(name: String, log: &Log) -> Result<(), BoxError> {
        log.starts.lock().unwrap().push(name);
        Err("500".into())
    }
    for work in Work::ALL {
        let inbox = &inbox.for_group(format!("retries-{work:?}")).unwrap();
        let (log, jobs) = (Log::new(), flood_and_small_tenant());
        let ids: Vec<MessageId> = jobs.iter().map(|job| job.message.id).collect();
        enqueue(inbox, jobs).await;
        let route = Route::subject("work").concurrency(2);
        let route = route.backoff(3_600 * SECOND, 3_600 * SECOND);
        let routes = Routes::new(log.clone()).on_step(route.clone(), fail);
        let failures = WAIT.until("the failures", || log.count("") == ids.len());
        beside(inbox, WORKERS, &log, routes, failures).await;
        // The retries become due in the order of the jobs, however long the first attempts took.
        for id in ids {
            assert!(inbox.retry_checked(id).await.unwrap());
        }
        assert_small_tenant_is_early(inbox, work, route).await;
    }
}

/// The jobs are in a limited route's backlog when a version without that route finds them.
pub async fn skipped_jobs_keep_their_tenants<S: Transactions + Pending>(inbox: &Inbox<S>) {
    async fn hang(name: String, log: &Log) -> Result<(), BoxError> {
        run(format!("gated {name}"), log).await
    }
    for work in Work::ALL {
        let inbox = &inbox.for_group(format!("skips-{work:?}")).unwrap();
        let (route, mut large) = (Route::subject("work").concurrency(2), flood_and_small_tenant());
        let small = large.split_off(300);
        enqueue(inbox, large).await;
        for late_jobs in [Vec::new(), small] {
            let log = Log::new();
            let throttle = async {
                WAIT.until("the limit", || log.count("") == 2).await;
                enqueue(inbox, late_jobs).await;
                sleep(DISCOVERY).await;
            };
            let routes = Routes::new(log.clone()).on_step(route.clone(), hang);
            beside(inbox, WORKERS, &log, routes, throttle).await;

            let count = waiting(inbox).await.len();
            let are_skipped = async || {
                let waiting = waiting(inbox).await;
                waiting.len() == count && waiting.iter().all(|job| !job.read_lane().skips.is_empty())
            };
            let skips = WAIT.every_millis(50).eventually("the skips", are_skipped);
            beside(inbox, WORKERS, &log, work.routes(&log, ["other".into()]), skips).await;
        }
        assert_small_tenant_is_early(inbox, work, route).await;
    }
}

const RESETS: usize = 30;

/// Two limits that each allow two mails per second.
const MAIL_LIMITS: [fn(&str) -> Route; 2] = [
    |pattern| Route::subject(pattern).rate_limit(1, SECOND / 2),
    |pattern| Route::subject(pattern).concurrency(1),
];

/// Leaves a backlog in the lane of the limited route `mail.>`. Newsletters are at its front, and between its resets.
async fn leave_mail_backlog<S: Transactions + Pending>(inbox: &Inbox<S>, limit: fn(&str) -> Route) {
    let mut mails = jobs("mail.news", "news", 60 + RESETS);
    for (number, reset) in jobs("mail.reset", "reset", RESETS).into_iter().enumerate() {
        mails.insert(60 + 2 * number, reset);
    }
    enqueue(inbox, mails).await;
    let log = Log::new();
    let have_moved = async || {
        let waiting = waiting(inbox).await;
        waiting.len() > 60 + RESETS && waiting.iter().all(|job| !job.lane.is_empty())
    };
    let moves = WAIT.every_millis(50).eventually("the backlog", have_moved);
    let routes = Work::InStep.routes(&log, [limit("mail.>")]);
    beside(inbox, WORKERS, &log, routes, moves).await;
}

pub async fn unlimited_part_of_a_split_route_is_not_throttled<S: Transactions + Pending>(inbox: &Inbox<S>) {
    const MAX_NEWS: usize = 15;
    for (number, limit) in MAIL_LIMITS.into_iter().enumerate() {
        let inbox = &inbox.for_group(format!("split-{number}")).unwrap();
        leave_mail_backlog(inbox, limit).await;
        let backlog = waiting(inbox).await;
        let resets = backlog.iter().filter(|job| job.message.subject == "mail.reset").count();
        assert!(resets > RESETS / 2);
        let log = Log::new();
        let routes = Work::InStep.routes(&log, [limit("mail.news"), "mail.reset".into()]);
        let is_decided = || log.count("reset") == resets || log.count("news") > MAX_NEWS;
        beside(inbox, WORKERS, &log, routes, WAIT.until("the resets", is_decided)).await;
        assert_eq!(
            log.count("reset"),
            resets,
            "resets still waited after {MAX_NEWS} newsletters ({:?})",
            limit("mail.news")
        );
    }
}

/// Each write to a waiting job changes its due time, so a backlog whose due times stay is at rest.
pub async fn versions_do_not_pass_a_split_backlog_back_and_forth<S: Transactions + Pending>(inbox: &Inbox<S>) {
    for (number, limit) in MAIL_LIMITS.into_iter().enumerate() {
        let inbox = &inbox.for_group(format!("versions-{number}")).unwrap();
        leave_mail_backlog(inbox, limit).await;
        let due_times = async || -> HashMap<_, _> {
            let jobs = waiting(inbox).await.into_iter();
            jobs.map(|job| (job.message.id, job.available_at)).collect()
        };
        let (old, new) = (Log::new(), Log::new());
        let news = || old.count("news") + new.count("news");
        let script = async {
            WAIT.until("both versions", || old.count("") > 0 && new.count("news") > 0)
                .await;
            loop {
                let (before, started) = (due_times().await, news());
                WAIT.until("more newsletters", || news() >= started + 6).await;
                let after = due_times().await;
                let is_rewritten = |(id, due): &(&MessageId, &_)| after.get(id).is_some_and(|now| now != *due);
                let rewritten = before.iter().filter(is_rewritten).count();
                if rewritten <= WORKERS && before.len() > 40 {
                    break;
                }
                assert!(started < 30, "{rewritten} of {} jobs still move", before.len());
            }
        };
        let routes = Work::InStep.routes(&new, [limit("mail.news"), "mail.reset".into()]);
        let new_version = beside(inbox, WORKERS, &new, routes, script);
        let routes = Work::InStep.routes(&old, [limit("mail.>")]);
        beside(inbox, WORKERS, &old, routes, new_version).await;
    }
}

/// `requests` returns how many requests the store has served so far.
pub async fn tenants_at_most_double_the_requests<S: Transactions + Pending>(
    inbox: &Inbox<S>,
    requests: impl AsyncFn() -> usize,
) {
    const JOBS: usize = 300;
    // Returns the requests and the number of jobs that they served. Stops early once they exceed the budget.
    let cost = async |work: Work, kind: &str, jobs, budget: usize| {
        let (inbox, log) = (&inbox.for_group(format!("cost-{work:?}-{kind}")).unwrap(), Log::new());
        enqueue(inbox, jobs).await;
        let script = async {
            WAIT.until("the first job", || log.count("") > 0).await;
            let before = requests().await;
            let is_over = async || log.count("") == JOBS || requests().await - before > budget;
            // MongoDB's driver is slow without optimization.
            Wait::seconds(600)
                .every_millis(100)
                .eventually("the last job", is_over)
                .await;
            (requests().await - before, log.count(""))
        };
        beside(inbox, 1, &log, work.routes(&log, ["work".into()]), script).await
    };
    for work in Work::ALL {
        let (without, _) = cost(work, "none", jobs("work", "quick", JOBS), usize::MAX).await;
        let (with, served) = cost(work, "tenants", of_tenants(100, JOBS / 100), 2 * without).await;
        let result =
            format!("{work:?}: {without} requests for {JOBS} jobs, and {with} for {served} jobs of 100 tenants");
        println!("{result}");
        assert!(with <= 2 * without, "{result}");
    }
}

/// Ten launches serve 60 of 200 tenants each. If each starts at a random tenant, about six tenants get no turn. More than
/// 110 are left only if all launches start within 30 tenants of each other, which happens once in millions of runs.
pub async fn short_lived_processes_serve_different_tenants<S: Transactions + Pending>(inbox: &Inbox<S>) {
    let inbox = &inbox.for_group("launches").unwrap();
    enqueue(inbox, of_tenants(200, 12)).await;
    let mut served = HashSet::new();
    for _ in 0..10 {
        let log = Log::new();
        let life = WAIT.every_millis(1).until("60 jobs", || log.count("") >= 60);
        beside(inbox, WORKERS, &log, Work::InStep.routes(&log, ["work".into()]), life).await;
        let tenant = |name: &String| name.split(' ').nth(1).unwrap().to_owned();
        served.extend(log.starts()[..60].iter().map(tenant));
    }
    let unserved = 200 - served.len();
    assert!(unserved <= 110, "{unserved} of 200 tenants have had no turn");
}

pub async fn urgent_job_passes_the_jobs_that_were_read_ahead<S: Transactions + Pending>(inbox: &Inbox<S>) {
    const GATED: usize = 400;
    let (inbox, log) = (&inbox.for_group("read-ahead").unwrap(), Log::new());
    enqueue(inbox, jobs("work", "quick", 500)).await;
    enqueue(inbox, jobs("work", "gated", GATED)).await;
    let script = async {
        WAIT.until("a slow job on each worker", || log.count("gated") == WORKERS)
            .await;
        let urgent = jobs("work", "urgent", 1).remove(0).priority(Priority::High);
        enqueue(inbox, vec![urgent]).await;
        sleep(DISCOVERY).await;
        for released in 1..=WORKERS + 1 {
            log.gate.add_permits(1);
            let has_started = || log.count("urgent") > 0 || log.count("gated") == WORKERS + released;
            WAIT.until("the next job", has_started).await;
            sleep(POLL_INTERVAL).await;
        }
        let has_passed = log.count("urgent") > 0;
        log.gate.close();
        WAIT.until("the slow jobs", || log.count("gated") == GATED).await;
        has_passed
    };
    let routes = Work::InHandler.routes(&log, ["work".into()]);
    let has_passed = beside(inbox, WORKERS, &log, routes, script).await;
    assert!(has_passed, "more than {WORKERS} slow jobs overtook the urgent one");

    // The jobs of one transaction may have the same due time, so only whole pages have an order.
    let starts = log.starts();
    let numbers = starts.iter().filter_map(|name| name.strip_prefix("gated "));
    let pages: Vec<usize> = numbers.map(|number| number.parse::<usize>().unwrap() / 100).collect();
    assert!(
        pages.iter().rposition(|page| *page == 0) < pages.iter().position(|page| *page == GATED / 100 - 1),
        "jobs that were read ahead went to the end of the queue"
    );
}

/// The job that runs alone may crash the process, and any other job that the process holds would then wait for its lease.
pub async fn job_that_runs_alone_is_the_only_leased_one<S: Transactions + Pending>(inbox: &Inbox<S>) {
    for work in Work::ALL {
        let (inbox, log) = (&inbox.for_group(format!("alone-{work:?}")).unwrap(), Log::new());
        // Leave a job as if a crash had interrupted its first recorded start.
        enqueue(inbox, jobs("crash", "gated", 1)).await;
        let (store, group) = (inbox.store(), inbox.group());
        let job = store.take(group, 1, SECOND).await.unwrap().remove(0);
        let start = Update::new(job.message.lease(), AfterUpdate::KeepLease).attempts(1);
        let start = start.notes(r#"{"mark":"started"}"#);
        assert!(store.update_one(group, start).await.unwrap());
        sleep(SECOND + POLL_INTERVAL).await;

        enqueue(inbox, jobs("work", "quick before", 10)).await;
        let script = async {
            WAIT.until("the suspect", || log.count("gated") == 1).await;
            enqueue(inbox, jobs("work", "quick during", 10)).await;
            sleep(DISCOVERY).await;
            let leased = inbox.count_pending().await.unwrap().running;
            assert_eq!(log.count("quick during"), 0, "the suspect does not run alone");
            log.gate.close();
            WAIT.until("the other jobs", || log.count("quick") == 20).await;
            leased
        };
        let routes = work.routes(&log, ["crash".into(), "work".into()]);
        let leased = beside(inbox, WORKERS, &log, routes, script).await;
        assert_eq!(leased, 1, "the consumer leased jobs that could not start ({work:?})");
    }
}

pub async fn lone_tenant_without_a_limit_uses_every_worker<S: Transactions + Pending>(inbox: &Inbox<S>) {
    for work in Work::ALL {
        let (inbox, log) = (&inbox.for_group(format!("lone-{work:?}")).unwrap(), Log::new());
        enqueue(inbox, of_tenant("large", jobs("work", "gated", 20))).await;
        let script = WAIT.until("a job on each worker", || log.count("gated") == WORKERS);
        beside(inbox, WORKERS, &log, work.routes(&log, ["work".into()]), script).await;
    }
}

/// The limit covers all of a tenant's routes and priorities, and its delayed jobs, which wait outside its lanes.
pub async fn tenant_limit_holds_and_spares_jobs_without_a_tenant<S: Transactions + Pending>(inbox: &Inbox<S>) {
    const LIMIT: usize = 2;
    for work in Work::ALL {
        let (inbox, log) = (&inbox.for_group(format!("limit-{work:?}")).unwrap(), Log::new());
        let mut large = jobs("work", "gated large", 4);
        large.extend(jobs("other", "gated large other", 4));
        let urgent = jobs("work", "gated large urgent", 4).into_iter();
        large.extend(urgent.map(|job| job.priority(Priority::High)));
        let delayed = jobs("work", "gated large delayed", 4).into_iter();
        large.extend(delayed.map(|job| job.delay(SECOND / 10)));
        let count = large.len();
        enqueue(inbox, of_tenant("large", large)).await;
        let script = async {
            for finished in 0..=count / 2 {
                WAIT.until("the next job", || log.count("gated large") >= finished + LIMIT)
                    .await;
                sleep(if finished == 0 { DISCOVERY } else { POLL_INTERVAL }).await;
                assert_eq!(log.count("gated large"), finished + LIMIT, "{work:?}");
                log.gate.add_permits(1);
            }
            WAIT.until("the last permit", || log.count("gated large") == count / 2 + 1 + LIMIT)
                .await;
            enqueue(inbox, jobs("work", "gated free", WORKERS)).await;
            WAIT.until("the jobs without a tenant", || log.count("gated free") == WORKERS)
                .await;
            log.gate.close();
            WAIT.until("the tenant's other jobs", || log.count("gated large") == count)
                .await;
        };
        let consumer = Consumer::from_store(inbox.clone()).concurrency(WORKERS + LIMIT);
        let routes = work.routes(&log, ["work".into(), Route::subject("other").concurrency(WORKERS)]);
        run_beside(consumer.tenant_concurrency(LIMIT), &log, routes, script).await;
    }
}

/// The other jobs run while the tenant's jobs hang, and the consumer does not work its way through the `flood` for that.
pub async fn tenant_at_its_limit_delays_nobody<S: Transactions + Pending>(inbox: &Inbox<S>, flood: usize) {
    const LIMIT: usize = 2;
    const MAX_TOUCHED: usize = 200;
    let inbox = &inbox.for_group("at-limit").unwrap();
    enqueue(inbox, of_tenant("large", jobs("work", "gated", flood))).await;
    for work in Work::ALL {
        let (log, before) = (Log::new(), waiting(inbox).await);
        let script = async {
            WAIT.until("the limit", || log.count("gated") == LIMIT).await;
            let named = |kind| jobs("work", &format!("quick {work:?} {kind}"), 10);
            let low = named("low").into_iter().map(|job| job.priority(Priority::Low));
            let others = [of_tenant("small", named("small")), named("no tenant"), low.collect()];
            enqueue(inbox, others.concat()).await;
            WAIT.until("the other jobs", || log.count("quick") == 30).await;
            assert_eq!(log.count("gated"), LIMIT);
            let after = waiting(inbox).await;
            let after: HashSet<_> = after.iter().map(|job| (job.message.id, job.available_at)).collect();
            (before.iter())
                .filter(|job| !after.contains(&(job.message.id, job.available_at)))
                .count()
        };
        let consumer = Consumer::from_store(inbox.clone()).concurrency(WORKERS);
        let routes = work.routes(&log, ["work".into()]);
        let touched = run_beside(consumer.tenant_concurrency(LIMIT), &log, routes, script).await;
        assert!(
            touched <= MAX_TOUCHED,
            "{touched} of the first jobs were leased or moved ({work:?})"
        );
    }
}
