//! Floods of tenants, of a lower priority, and of requests for one job, on any store. No result depends on the machine's speed.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use inbox::{BoxError, Consumer, Inbox, NewMessage, Pending, Priority, Route, Routes, Timer, Transactions, Upkeep};
use inbox_test_support::Wait;
use tokio::time::timeout;

const PATIENCE: Duration = Duration::from_secs(300);
const WAIT: Wait = Wait::seconds(PATIENCE.as_secs());

const WORKERS: usize = 4;

/// What distinguishes the jobs of a flood from the job that is enqueued after them.
#[derive(Debug, Clone, Copy)]
enum Flood {
    /// They share this many ordering keys.
    OrderingKeys(usize),
    /// They alternate between this many fairness keys.
    Tenants(usize),
    /// The last job has a high priority.
    Normal,
    Low,
    /// Like `Normal`, and all jobs share a rate limit.
    Throttled,
}

impl Flood {
    fn job(self, number: usize, is_last: bool) -> NewMessage {
        let tenant = if is_last { "small" } else { "large" };
        let job = NewMessage::new(number.to_string(), tenant).unwrap().subject("work");
        match self {
            Self::OrderingKeys(keys) => job.ordering_key(format!("{tenant}/{}", number % keys)),
            Self::Tenants(tenants) => job.fairness_key(format!("{tenant}/{}", number % tenants)),
            Self::Normal | Self::Throttled if is_last => job.priority(Priority::High),
            Self::Low if !is_last => job.priority(Priority::Low),
            Self::Normal | Self::Throttled | Self::Low => job,
        }
    }

    const fn max_overtakers(self) -> usize {
        match self {
            Self::OrderingKeys(_) | Self::Tenants(_) => 200,
            // The job is in the first dequeue, but the other workers can finish many jobs while it starts.
            Self::Normal | Self::Low | Self::Throttled => 50,
        }
    }
}

pub async fn check<S: Transactions + Pending + Upkeep>(name: &str, store: S) {
    let inbox = Inbox::new(store, "any").unwrap();
    inbox.setup().await.unwrap();
    let flood = std::env::var("INBOX_TEST_FLOOD").map_or(1_000, |text| text.parse().unwrap());
    let cases = [
        (Flood::OrderingKeys(3), false),
        (Flood::OrderingKeys(4), false),
        (Flood::OrderingKeys(4), true),
        (Flood::Tenants(1), false),
        (Flood::Tenants(50), false),
        (Flood::Tenants(50), true),
        (Flood::Normal, false),
        (Flood::Low, true),
        (Flood::Throttled, false),
    ];
    for (kind, has_step) in cases {
        let group = inbox.for_group(format!("{kind:?}-{has_step}")).unwrap();
        let overtakers = overtakers(&group, flood, kind, has_step).await;
        println!("{name}: {overtakers} of {flood} jobs of {kind:?} ran before the last one (step: {has_step})");
        assert!(overtakers <= kind.max_overtakers());
    }
    lone_tenant_uses_every_worker(&inbox.for_group("lone-tenant").unwrap()).await;
    requests_without_a_pause(&inbox.for_group("requests").unwrap()).await;
}

/// Runs a consumer with [`WORKERS`] workers beside `script`.
async fn beside<S: Transactions, State: Send + Sync + 'static>(
    inbox: &Inbox<S>,
    routes: Routes<S::Tx, State>,
    script: impl Future<Output = ()>,
) {
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let consumer = Consumer::from_store(inbox.clone()).concurrency(WORKERS);
    let run = consumer.until(async move { drop(stopped.await) }).run_parallel(routes);
    let script = async move {
        timeout(PATIENCE, script).await.unwrap();
        drop(stop);
    };
    tokio::join!(run, script).0.unwrap();
}

/// Returns how many messages of a flood run before the one that was enqueued after them.
async fn overtakers<S: Transactions + Pending>(inbox: &Inbox<S>, flood: usize, kind: Flood, has_step: bool) -> usize {
    type Tenants = Arc<Mutex<Vec<String>>>;
    async fn note<Tx>(_: &mut Tx, tenant: String, tenants: &Tenants) -> Result<(), BoxError> {
        tenants.lock().unwrap().push(tenant);
        Ok(())
    }
    let message = |number: usize| kind.job(number, number == flood);
    let numbers: Vec<usize> = (0..=flood).collect();
    for page in numbers.chunks(100) {
        let mut tx = inbox.store().begin().await.unwrap();
        inbox
            .enqueue_batch(&mut tx, page.iter().copied().map(message).collect::<Vec<_>>())
            .await
            .unwrap();
        inbox.store().commit(tx).await.unwrap();
    }
    let tenants = Tenants::default();
    let position = || tenants.lock().unwrap().iter().position(|tenant| tenant == "small");
    let routes = Routes::new(Arc::clone(&tenants));
    let route = match kind {
        Flood::Throttled => Route::subject("work").rate_limit(20, Duration::from_secs(1)),
        _ => Route::subject("work"),
    };
    let routes = if has_step {
        routes.on_prepared(route, async |tenant: String| Ok::<_, BoxError>(tenant), note)
    } else {
        routes.on(route, note)
    };
    beside(inbox, routes, WAIT.until("the small tenant", || position().is_some())).await;
    position().unwrap()
}

/// The tenant's first jobs become dead letters, and each of the others finishes only once all of them are running.
async fn lone_tenant_uses_every_worker<S: Transactions + Pending>(inbox: &Inbox<S>) {
    async fn meet(job: String, running: &Arc<AtomicUsize>) -> Result<(), BoxError> {
        if job == "failing" {
            return Err(inbox::Error::poison("no such address").into());
        }
        running.fetch_add(1, SeqCst);
        WAIT.until("the other workers", || running.load(SeqCst) >= WORKERS)
            .await;
        Ok(())
    }
    let mut tx = inbox.store().begin().await.unwrap();
    for number in 0..2 * WORKERS {
        let job = NewMessage::new(number.to_string(), if number < WORKERS { "failing" } else { "sound" }).unwrap();
        inbox
            .enqueue(&mut tx, job.subject("work").fairness_key("large"))
            .await
            .unwrap();
    }
    inbox.store().commit(tx).await.unwrap();
    let is_done = async || {
        let counts = inbox.count_pending().await.unwrap();
        (counts.waiting, counts.running, counts.dead) == (0, 0, WORKERS as u64)
    };
    let routes = Routes::new(Arc::default()).on_step("work", meet);
    beside(inbox, routes, WAIT.eventually("the end", is_done)).await;
}

#[derive(Default)]
struct Entity {
    /// The requests whose commit has begun.
    changes: AtomicUsize,
    is_service_slow: AtomicBool,
    steps: AtomicUsize,
    /// The changes that each run has seen.
    runs: Mutex<Vec<usize>>,
}

async fn requests_without_a_pause<S: Transactions + Pending>(inbox: &Inbox<S>) {
    async fn push((): (), entity: &Arc<Entity>) -> Result<usize, BoxError> {
        let seen = entity.changes.load(SeqCst);
        entity.steps.fetch_add(1, SeqCst);
        WAIT.until("the service", || !entity.is_service_slow.load(SeqCst)).await;
        Ok(seen)
    }
    async fn note<Tx>(_: &mut Tx, seen: usize, entity: &Arc<Entity>) -> Result<(), BoxError> {
        entity.runs.lock().unwrap().push(seen);
        Ok(())
    }
    let entity = Arc::new(Entity::default());
    let request = async || {
        let mut tx = inbox.store().begin().await.unwrap();
        let job = Timer::new("push-17", "").unwrap().subject("push");
        inbox.request_run(&mut tx, job).await.unwrap();
        entity.changes.fetch_add(1, SeqCst);
        inbox.store().commit(tx).await.unwrap();
    };
    let runs = || entity.runs.lock().unwrap().clone();
    let script = async {
        // These requests all commit while one step is running.
        entity.is_service_slow.store(true, SeqCst);
        request().await;
        WAIT.until("the first step", || entity.steps.load(SeqCst) == 1).await;
        for _ in 0..75 {
            request().await;
        }
        entity.is_service_slow.store(false, SeqCst);
        // Each of these runs follows the commit of the one before it. Two writers leave no moment without an open request.
        let keep_requesting = async |_| {
            while runs().len() < 6 {
                request().await;
            }
        };
        join_all((0..2).map(keep_requesting)).await;
        WAIT.until("the last run", || runs().last() == Some(&entity.changes.load(SeqCst)))
            .await;
    };
    let routes = Routes::new(Arc::clone(&entity)).on_prepared("push", push, note);
    beside(inbox, routes, script).await;
    println!("the runs have seen so many requests: {:?}", runs());
}
