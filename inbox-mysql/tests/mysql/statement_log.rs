//! sqlx logs the text of each statement. Payloads, headers and stored answers must not appear there.

use std::process::Command;
use std::time::Duration;

use inbox_core::{Inbox, NewMessage, Timer, Transactions};
use inbox_mysql::sqlx::{ConnectOptions, raw_sql};
use inbox_test_support::{Logs, OneMessage, eventually};
use parking_lot::Mutex;
use tracing::Level;

use crate::database::{Database, Server, Store, WAITING_PARKS, id, pool};
use crate::messages::{HOUR, waiting};

const SECRET: &str = "4111-1111-1111-1111";

fn message(name: &str) -> NewMessage {
    NewMessage::new(name, SECRET).unwrap().header("authorization", SECRET)
}

#[track_caller]
fn assert_has_no_secret(log: &str) {
    assert!(log.contains("the application's own"), "sqlx must still log: {log}");
    let leak = log
        .lines()
        .find(|line| line.contains(SECRET) || line.contains(&hex::encode(SECRET)));
    assert_eq!(leak.map(|line| &line[..line.len().min(300)]), None);
}

#[tokio::test]
async fn no_call_logs_the_content_of_a_message() {
    const LIMIT: usize = 1 << 20;
    let server = Server::start_with(&format!("max_allowed_packet = {LIMIT}"));
    let database = Database::on(&server.url(), 2).await;
    let inbox = database.inbox().await;
    let store = inbox.store();
    let (logs, _collecting) = Logs::collect(&[("sqlx::query", Level::TRACE)]);

    let mut tx = database.pool.begin().await.unwrap();
    inbox.enqueue(&mut tx, message("a")).await.unwrap();
    inbox.enqueue_batch(&mut tx, ["b", "c"].map(message)).await.unwrap();
    let large = NewMessage::new("large", SECRET.repeat(LIMIT * 3 / 4 / SECRET.len()));
    inbox.enqueue(&mut tx, large.unwrap()).await.unwrap();
    let timer = Timer::new("timer", SECRET).unwrap().header("authorization", SECRET);
    inbox.set_timer(&mut tx, timer.id("timer")).await.unwrap();
    tx.commit().await.unwrap();

    let mut tx = store.begin().await.unwrap();
    let mut parked = waiting("parked", "key");
    parked.message.payload = SECRET.into();
    assert!(!inbox.is_duplicate(&mut tx, id("parked")).await.unwrap());
    inbox
        .write_answer(&mut tx, id("parked"), SECRET.as_bytes())
        .await
        .unwrap();
    assert!(store.park(&mut tx, &parked, HOUR).await.unwrap());

    // sqlx also logs a statement that is cancelled.
    let mut cancelled = database.pool.begin().await.unwrap();
    let (row, observer) = (waiting("blocked", "key"), database.observer().await);
    assert!(store.park(&mut tx, &row, HOUR).await.unwrap());
    tokio::select! {
        enqueued = inbox.enqueue(&mut cancelled, message("blocked")) => panic!("{enqueued:?}"),
        () = eventually("the wait", async || observer.number(WAITING_PARKS).await > 0) => {}
    }
    store.commit(tx).await.unwrap();
    observer.run("DO \"the application's own\"").await;
    assert_has_no_secret(&logs.take_text());
}

/// Collects the log of a process that uses `log` without `tracing`.
struct Logger(Mutex<String>);

impl log::Log for Logger {
    fn enabled(&self, metadata: &log::Metadata<'_>) -> bool {
        metadata.level() <= log::max_level()
    }

    fn log(&self, record: &log::Record<'_>) {
        self.0.lock().push_str(&record.args().to_string());
    }

    fn flush(&self) {}
}

static LOGGER: Logger = Logger(Mutex::new(String::new()));

/// Runs a test again in its own process, because the other tests set `tracing` subscribers. In that process, installs
/// the logger and returns the server's URL.
fn in_own_process(test: &str, level: log::LevelFilter) -> Option<String> {
    const URL: &str = "INBOX_TEST_LOG_ONLY_URL";
    let Ok(url) = std::env::var(URL) else {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", &format!("statement_log::{test}")]);
        let output = command.env(URL, inbox_test_servers::mysql_url()).output().unwrap();
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(report.contains("1 passed"), "{report}");
        return None;
    };
    log::set_logger(&LOGGER).unwrap();
    log::set_max_level(level);
    Some(url)
}

#[tokio::test]
async fn own_pool_logs_no_content_without_a_tracing_subscriber() {
    let test = "own_pool_logs_no_content_without_a_tracing_subscriber";
    let Some(url) = in_own_process(test, log::LevelFilter::Debug) else {
        return;
    };
    let database = Database::on(&url, 1).await;
    let (server, _) = url.rsplit_once('/').unwrap();
    let store = Store::connect(&format!("{server}/{}", database.name)).await.unwrap();
    let inbox = Inbox::new(store, "billing").unwrap();
    inbox.setup().await.unwrap();
    let mut tx = inbox.store().pool().begin().await.unwrap();
    inbox.enqueue(&mut tx, message("a")).await.unwrap();
    tx.commit().await.unwrap();

    database.run("DO \"the application's own\"").await;
    assert_has_no_secret(&LOGGER.0.lock());
    assert!(inbox.find_pending(id("a")).await.unwrap().is_some());
}

#[tokio::test]
async fn slow_insert_logs_no_content_without_a_tracing_subscriber() {
    let test = "slow_insert_logs_no_content_without_a_tracing_subscriber";
    let Some(url) = in_own_process(test, log::LevelFilter::Warn) else {
        return;
    };
    let database = Database::on(&url, 1).await;
    database.inbox().await;
    let slow = "CREATE TRIGGER slow BEFORE INSERT ON inbox_pending FOR EACH ROW SET @slept = SLEEP(2)";
    database.run(slow).await;
    let options = database
        .options()
        .log_slow_statements(log::LevelFilter::Warn, Duration::from_secs(4));
    let pool = pool(options, 1).await;
    let inbox = Inbox::new(Store::new(pool.clone()), "billing").unwrap();
    let mut tx = pool.begin().await.unwrap();
    inbox.enqueue_batch(&mut tx, ["a", "b"].map(message)).await.unwrap();
    raw_sql("DO SLEEP(4), \"the application's own\"")
        .execute(&mut *tx)
        .await
        .unwrap();
    tx.commit().await.unwrap();

    assert_has_no_secret(&LOGGER.0.lock());
    for name in ["a", "b"] {
        let stored = inbox.find_pending(id(name)).await.unwrap().unwrap().message;
        let sent = message(name).message;
        assert_eq!((stored.payload, stored.headers), (sent.payload, sent.headers));
    }
}
