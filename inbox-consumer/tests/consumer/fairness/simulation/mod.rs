//! Seeded histories of real consumers on the in-memory store, with tenants, priorities, limits, retries, slow jobs, two
//! application versions, crashes and short-lived processes. The clock is simulated.
//!
//! `INBOX_TEST_SEEDS` sets the number of seeds, and `INBOX_TEST_SEED` the first. A seed fixes the jobs, the processes
//! and their planners' random choices, but not the jitter of retries.
//!
//! # Invariants
//!
//! A process needs up to 3 s to *discover* a due job, and the slowest job takes 3 s. Jobs without a tenant count as one
//! tenant, except in the third invariant. The jobs that a crashed process held are due when their leases expire.
//!
//! 1. **A due job starts within a bound.** A tenant that has a due job and no running one gets a start within
//!    `discovery + 2 * slowest + 2 * round`. A *round* is one job of each tenant with that priority, one after another.
//!    Running jobs are never preempted, which costs the slowest job's time, and as much again if a stopping process holds
//!    the job. No tenant has fewer running jobs, and ties rotate, so each other tenant goes first at most once. The second
//!    round covers tenants that the process has yet to see, and the requests. A tenant's later jobs follow by induction.
//!    The time starts again while a higher priority waits, when a process starts or stops, and when an expired lease runs.
//! 2. **Restarts starve nobody.** At most 20 processes in a row serve half of the waiting tenants but not a certain one.
//!    If each starts at a random tenant, the chance of more is below one in a million per tenant.
//! 3. **No tenant keeps most workers.** A tenant that has more than half of a process's workers starts no slow job while
//!    another tenant's discovered job waits, because that one has fewer running jobs. One start per worker is tolerated.
//! 4. **No worker idles** for longer than the discovery beside a job that its process could dequeue and start.
//! 5. **Moves end.** Between two attempts, a job changes its lane at most four times: for a skip, for its tenant, and for
//!    each version's route. Without an old version, it moves at most once. One process returns it at most eight times.
//! 6. **Limits hold** for routes and tenants, and **every job ends.**

mod history;
mod model;

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::join_all;
use inbox_consumer::{Consumer, Route, Routes};
use inbox_core::store::internal::{Call, Hook, Hooked};
use inbox_core::{BoxError, Inbox, Result};
use inbox_test_support::Wait;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, timeout};

use self::history::{End, History, Limit, RATE_PERIOD, Settings, Version};
use self::model::{BACKOFF, Invariant, Model};
use crate::route_policies::enqueue;
use crate::store::{Store, Tx};
use crate::timers::{Billing, MINUTE, SECOND, billing};

const SEEDS: u64 = 16;
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

#[test]
fn no_history_starves_a_job_or_idles_a_worker() {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let first = number("INBOX_TEST_SEED");
    let count = number("INBOX_TEST_SEEDS").unwrap_or(first.map_or(SEEDS, |_| 1));
    let mut failures = Vec::new();
    for seed in (first.unwrap_or(0)..).take(usize::try_from(count).unwrap()) {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().unwrap();
        let history = History::new(seed);
        let violations = runtime.block_on(run(&history));
        if !violations.is_empty() {
            println!("INBOX_TEST_SEED={seed} fails, with {:?}", history.settings);
            for (invariant, text) in violations {
                println!("    {invariant:?}: {text}");
            }
            failures.push(seed);
        }
    }
    assert!(failures.is_empty(), "these seeds fail: {failures:?}");
}

struct World<'h> {
    settings: &'h Settings,
    inbox: Billing,
    notifications: Arc<Notify>,
    model: Arc<Mutex<Model>>,
    /// Whether a process has started that stays until the end.
    has_settled: AtomicBool,
}

async fn run(history: &History) -> BTreeMap<Invariant, String> {
    let world = &World {
        settings: &history.settings,
        inbox: billing(),
        notifications: Arc::default(),
        model: Arc::new(Mutex::new(Model::new(&history.settings))),
        has_settled: AtomicBool::new(false),
    };
    let machines = history.machines.iter().map(async |lives| {
        for (version, end) in lives {
            Box::pin(world.live(*version, *end)).await;
        }
    });
    tokio::select! {
        biased;
        () = world.enqueue_and_check(history) => {}
        _ = join_all(machines) => unreachable!("the last process never ends"),
    }
    mem::take(&mut world.model.lock().violations)
}

impl World<'_> {
    /// Returns once all jobs have ended.
    async fn enqueue_and_check(&self, history: &History) {
        let (began_at, mut to_come) = (Instant::now(), &history.jobs[..]);
        loop {
            let (due, later) = to_come.split_at(to_come.partition_point(|job| job.enqueued_at <= began_at.elapsed()));
            to_come = later;
            let mut specs = self.model.lock().take_finished();
            specs.retain(|job| job.recurs && !self.has_settled.load(Relaxed));
            specs.extend_from_slice(due);
            if !specs.is_empty() {
                let messages: Vec<_> = specs.into_iter().map(|job| self.model.lock().add_job(job)).collect();
                enqueue(&self.inbox, messages).await;
                if self.settings.has_notifications {
                    self.notifications.notify_waiters();
                }
            }
            self.model.lock().check();
            let counts = self.inbox.count_pending().await.unwrap();
            if to_come.is_empty() && counts.waiting + counts.running + counts.dead == 0 {
                return;
            }
            if began_at.elapsed() > 10 * MINUTE {
                return self.model.lock().report_unfinished();
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    async fn live(&self, version: Version, end: End) {
        let settings = self.settings;
        let process = Process {
            index: self.model.lock().launch(version, settings.routes(version)),
            model: Arc::clone(&self.model),
            latency: settings.latency,
            has_crashed: Arc::default(),
        };
        let mut store = Store::with_checkpoints();
        (store.memory, store.notifications) = (self.inbox.store().clone(), Arc::clone(&self.notifications));
        let hook = process.clone();
        let (stop, stopped) = oneshot::channel::<()>();
        let mut consumer = Consumer::from_store(Inbox::new(Hooked { store, hook }, "billing").unwrap())
            .concurrency(settings.workers)
            .backoff(BACKOFF, BACKOFF)
            .seed(settings.seed.wrapping_mul(1_000).wrapping_add(process.index as u64))
            .until(async move { drop(stopped.await) });
        if let Some(limit) = settings.tenant_limit {
            consumer = consumer.tenant_concurrency(limit);
        }
        let crash = async {
            self.wait_for(end, process.index).await;
            if matches!(end, End::Crash(_)) && self.model.lock().may_crash() {
                process.has_crashed.store(true, Relaxed);
                return self.model.lock().crash(process.index);
            }
            self.model.lock().begin_shutdown(process.index);
            drop(stop);
            std::future::pending::<()>().await;
        };
        tokio::select! {
            biased;
            () = crash => {}
            ended = consumer.run_parallel(process.routes(settings, version)) => drop(ended.unwrap()),
        }
    }

    async fn wait_for(&self, end: End, process: usize) {
        match end {
            End::Shutdown(time) | End::Crash(time) => sleep(time).await,
            End::AfterJobs(count) => {
                let wait = Wait::seconds(60).every_millis(20);
                let jobs = wait.until("the jobs", || self.model.lock().starts_of(process) >= count);
                // A process that gets too few jobs breaks an invariant, which gives the better report.
                timeout(30 * SECOND, jobs).await.unwrap_or_default();
            }
            End::Never => {
                self.has_settled.store(true, Relaxed);
                std::future::pending::<()>().await;
            }
        }
    }
}

/// Reports a process's runs and requests to the model.
#[derive(Clone)]
struct Process {
    index: usize,
    model: Arc<Mutex<Model>>,
    latency: Duration,
    has_crashed: Arc<AtomicBool>,
}

impl Process {
    fn routes(&self, settings: &Settings, version: Version) -> Routes<Tx, Self> {
        let mut routes = Routes::new(self.clone());
        for spec in settings.routes(version) {
            let route = Route::subject(spec.pattern);
            let route = match spec.limit {
                Limit::None => route,
                Limit::Concurrency(limit) => route.concurrency(limit),
                Limit::Rate => route.rate_limit(1, RATE_PERIOD),
            };
            routes = if settings.has_steps {
                routes.on_step(route, step)
            } else {
                routes.on(route, handle)
            };
        }
        routes
    }
}

async fn step(number: String, process: &Process) -> Result<(), BoxError> {
    let number = number.parse()?;
    let duration = process.model.lock().start(process.index, number);
    sleep(duration.unwrap_or_default()).await;
    process.model.lock().end(process.index, number, duration.is_none());
    duration.map(drop).ok_or_else(|| "500".into())
}

async fn handle(_: &mut Tx, number: String, process: &Process) -> Result<(), BoxError> {
    step(number, process).await
}

impl Hook<Store> for Process {
    async fn around<T: Send>(&self, store: &Store, _: Call, work: impl Future<Output = Result<T>> + Send) -> Result<T> {
        sleep(self.latency).await;
        if self.has_crashed.load(Relaxed) {
            std::future::pending::<()>().await;
        }
        let result = work.await;
        let mut model = self.model.lock();
        for update in store.updates.lock().unwrap().drain(..) {
            model.update(self.index, &update);
        }
        for (id, lane) in store.leased.lock().unwrap().drain(..) {
            model.lease(self.index, id, lane);
        }
        result
    }
}
