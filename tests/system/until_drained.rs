//! A worker that is launched five times, on each SQL store.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use inbox::{BoxError, Consumer, Inbox, Message, NewMessage, Pending, Schedule, Timer, Transactions, Upkeep};
use inbox_system_tests::program::Store;
use tokio::time::{sleep, timeout};

const DAY: Duration = Duration::from_secs(24 * 3_600);
const INTERVAL: Duration = Duration::from_millis(200);

/// Returns the messages that the worker has processed. The subject `bad` always fails.
async fn launch<S: Transactions>(store: S) -> Vec<Message> {
    let handled = Arc::new(Mutex::new(Vec::new()));
    let worker = Consumer::from_store(Inbox::new(store, "jobs").unwrap()).until_drained();
    let worker = worker.schedule(Schedule::every("tick", INTERVAL).unwrap());
    let worker = worker.attempts(u32::MAX).backoff(Duration::ZERO, Duration::ZERO);
    let run = worker.run(async |_, message| {
        if message.subject == "bad" {
            return Err(BoxError::from("test failure"));
        }
        handled.lock().unwrap().push(message.clone());
        Ok(())
    });
    let counts = timeout(Duration::from_secs(300), Box::pin(run)).await.unwrap().unwrap();
    let handled = handled.lock().unwrap().clone();
    assert!(
        counts.processed == handled.len() as u64 && counts.failed > 0,
        "{counts:?}"
    );
    handled
}

/// Each worker connects by itself, so that they share only the database, as processes do.
async fn check<S: Transactions + Upkeep + Pending>(connect: impl AsyncFn() -> S) {
    let inbox = Inbox::new(connect().await, "jobs").unwrap();
    inbox.setup().await.unwrap();
    let job = |name: &str| NewMessage::new(name, "").unwrap();
    let timer = |name: &str| Timer::new(name, "").unwrap().id(name);
    let mut tx = inbox.store().begin().await.unwrap();
    let left = [job("bad").subject("bad"), job("tomorrow").delay(DAY)];
    inbox.enqueue_batch(&mut tx, left).await.unwrap();
    inbox.set_timer(&mut tx, timer("later").after(DAY)).await.unwrap();
    inbox.store().commit(tx).await.unwrap();

    let mut ticks = Vec::new();
    for round in 0..5 {
        let names = ["job", "timer a", "timer b"].map(|name| format!("{name} {round}"));
        let mut tx = inbox.store().begin().await.unwrap();
        inbox.enqueue(&mut tx, job(&names[0])).await.unwrap();
        for name in &names[1..] {
            inbox.set_timer(&mut tx, timer(name)).await.unwrap();
        }
        inbox.store().commit(tx).await.unwrap();
        sleep(INTERVAL).await;

        let launched_at = SystemTime::now();
        let handled = launch(connect().await).await;
        let (runs, others): (Vec<_>, Vec<_>) = handled.into_iter().partition(|message| message.subject == "tick");
        let ids: BTreeSet<_> = others.iter().map(|message| message.original_id.clone()).collect();
        assert_eq!((others.len(), ids), (3, names.into()));
        ticks.extend(runs.iter().map(|run| run.due_at().unwrap()));
        // The first launch only registers the schedule.
        assert!(round == 0 || launched_at < *ticks.last().unwrap() + INTERVAL);
    }
    assert!(ticks.windows(2).all(|pair| pair[0] + INTERVAL == pair[1]), "{ticks:?}");
    let left = inbox.count_pending().await.unwrap();
    assert_eq!((left.waiting, left.running, left.dead), (2, 0, 0));
}

#[tokio::test]
async fn on_sqlite() {
    let store = Store::sqlite();
    let url = store.url();
    let path = url.strip_prefix("sqlite:").unwrap();
    check(async || inbox::sqlite::SqliteInbox::open(path).await.unwrap()).await;
}

#[cfg(feature = "mysql")]
#[tokio::test]
async fn on_mariadb() {
    let server = inbox_test_servers::MySql::start();
    check(async || inbox::mysql::MySqlInbox::new(sqlx::MySqlPool::connect(&server.url()).await.unwrap())).await;
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn on_postgresql() {
    let server = inbox_test_servers::Postgres::start();
    check(async || inbox::postgres::PostgresInbox::connect(&server.url()).await.unwrap()).await;
}
