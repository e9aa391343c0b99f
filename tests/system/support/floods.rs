//! Floods of one tenant, and of requests for one job, on any store. No result depends on the machine's speed.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use inbox::{BoxError, Consumer, Inbox, NewMessage, Pending, Routes, Timer, Transactions, Upkeep};
use inbox_test_support::Wait;
use tokio::time::timeout;

const PATIENCE: Duration = Duration::from_secs(300);
const WAIT: Wait = Wait::seconds(PATIENCE.as_secs());

pub async fn check<S: Transactions + Pending + Upkeep>(name: &str, store: S) {
    let inbox = Inbox::new(store, "any").unwrap();
    inbox.setup().await.unwrap();
    let flood = std::env::var("INBOX_TEST_FLOOD").map_or(1_000, |text| text.parse().unwrap());
    for (keys, has_step) in [(3, false), (4, false), (4, true)] {
        let group = inbox.for_group(format!("tenants-{keys}-{has_step}")).unwrap();
        let overtakers = overtakers(&group, flood, keys, has_step).await;
        println!(
            "{name}: {overtakers} of {flood} messages under {keys} keys ran before another tenant's (step: {has_step})"
        );
        assert!(overtakers <= 200);
    }
    requests_without_a_pause(&inbox.for_group("requests").unwrap()).await;
}

/// Runs a consumer with four workers beside `script`.
async fn beside<S: Transactions, State: Send + Sync + 'static>(
    inbox: &Inbox<S>,
    routes: Routes<S::Tx, State>,
    script: impl Future<Output = ()>,
) {
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let consumer = Consumer::from_store(inbox.clone()).concurrency(4);
    let run = consumer.until(async move { drop(stopped.await) }).run_parallel(routes);
    let script = async move {
        timeout(PATIENCE, script).await.unwrap();
        drop(stop);
    };
    tokio::join!(run, script).0.unwrap();
}

/// Returns how many messages of a flood run before the one that another tenant has enqueued after them.
async fn overtakers<S: Transactions + Pending>(inbox: &Inbox<S>, flood: usize, keys: usize, has_step: bool) -> usize {
    type Tenants = Arc<Mutex<Vec<String>>>;
    async fn note<Tx>(_: &mut Tx, tenant: String, tenants: &Tenants) -> Result<(), BoxError> {
        tenants.lock().unwrap().push(tenant);
        Ok(())
    }
    let message = |number: usize| {
        let tenant = if number < flood { "large" } else { "small" };
        let message = NewMessage::new(number.to_string(), tenant).unwrap().subject("work");
        message.ordering_key(format!("{tenant}/{}", number % keys))
    };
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
    let routes = if has_step {
        routes.on_prepared("work", async |tenant: String| Ok::<_, BoxError>(tenant), note)
    } else {
        routes.on("work", note)
    };
    beside(inbox, routes, WAIT.until("the small tenant", || position().is_some())).await;
    position().unwrap()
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
