//! Handlers that make a healthy server answer with the codes of a full disk or an outage.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use inbox::mysql::MySqlInbox;
use inbox::postgres::PostgresInbox;
use inbox::{BoxError, Consumer, Inbox, MemoryBroker, Message, Pending, PendingState, Status, Transactions, Upkeep};
use inbox_core::store::internal::idle_limit;
use inbox_test_servers::{MySql, Postgres};
use inbox_test_support::Logs;
use sqlx::{MySqlPool, raw_sql};
use tokio::time::{sleep, timeout};

const BAD_MESSAGES: u64 = 12;
/// Of messages that fail together, a warning names only one in each round of five seconds.
const NAMED_MESSAGES: usize = 4;
const PATIENCE: Duration = Duration::from_secs(150);

/// What becomes of the messages that fail.
#[derive(Clone, Copy)]
enum Fate {
    DeadLetter,
    WaitForSpace,
}

/// Runs messages with steps, for which `fail` fails, and good ones behind them. Returns the error of a dead letter, or
/// the warnings if the messages wait.
async fn check_neighbours<S: Transactions + Pending + Upkeep>(
    store: S,
    group: &str,
    fate: Fate,
    fail: impl AsyncFn(&mut S::Tx) -> sqlx::Result<()>,
) -> String {
    let (logs, _collecting) = Logs::warnings();
    let inbox = Inbox::new(store, group).unwrap();
    inbox.setup().await.unwrap();
    let broker = MemoryBroker::new();
    for number in 0..BAD_MESSAGES {
        broker.publish("bad", &format!("bad {number}"), "");
    }
    let consumer = Consumer::new(broker.clone(), inbox.clone()).concurrency(4).attempts(1);
    let status = consumer.status();
    let counts = consumer.counts();
    let warnings = logs.clone();
    let traffic = async move {
        let are_reported = || match fate {
            Fate::DeadLetter => counts.get().dead == BAD_MESSAGES,
            Fate::WaitForSpace => warnings.count("code=store_full_for_message") >= NAMED_MESSAGES,
        };
        let mut sent = 0;
        while !are_reported() || counts.get().processed < sent {
            if counts.get().processed == sent {
                sent += 1;
                broker.publish("good", &sent.to_string(), "");
            }
            sleep(Duration::from_millis(500)).await;
        }
        assert_eq!(status.get(), Status::Working);
    };
    let step = async |message: &Message| Ok::<_, BoxError>(message.subject == "bad");
    let handler = async |tx: &mut S::Tx, _: &Message, is_bad: &bool| if *is_bad { fail(tx).await } else { Ok(()) };
    let run = consumer.until(traffic).prepare(step).run(handler);
    let counts = timeout(PATIENCE, run).await.unwrap().unwrap();
    match fate {
        Fate::DeadLetter => {
            assert_eq!(counts.failed, BAD_MESSAGES);
            first_error(&inbox).await
        }
        Fate::WaitForSpace => {
            assert_eq!(counts.failed, 0);
            logs.take_text().replace(&format!("group={group}"), "")
        }
    }
}

/// Runs a handler that writes, and then blocks its thread until the server has ended the transaction.
async fn check_blocking<S: Transactions + Pending + Upkeep>(
    store: S,
    write: impl AsyncFn(&mut S::Tx) -> sqlx::Result<()>,
) {
    let limit = Duration::from_secs(5);
    let too_long = idle_limit(&store, limit) + Duration::from_secs(3);
    let inbox = Inbox::new(store, "billing").unwrap();
    inbox.setup().await.unwrap();
    let broker = MemoryBroker::new();
    broker.publish("orders", "order-17", "");
    let consumer = Consumer::new(broker.clone(), inbox.clone())
        .attempts(1)
        .handler_timeout(limit);
    let runs = AtomicUsize::new(0);
    let handler = async |tx: &mut S::Tx, _: &Message| {
        write(tx).await?;
        if runs.fetch_add(1, Relaxed) == 0 {
            std::thread::sleep(too_long);
        }
        Ok::<(), BoxError>(())
    };
    let run = consumer.until(async move { broker.drained().await }).run(handler);
    timeout(PATIENCE, run).await.unwrap().unwrap();
    assert_eq!(runs.into_inner(), 1);
    let error = first_error(&inbox).await;
    assert!(error.contains("`handler_timeout`"), "{error}");
}

async fn first_error<S: Transactions + Pending>(inbox: &Inbox<S>) -> String {
    let mut dead = inbox.list_pending(PendingState::Dead, None, 1).await.unwrap();
    dead.remove(0).error
}

#[tokio::test]
async fn bad_statements_stop_no_neighbour_on_postgresql() {
    let server = Postgres::start();
    let cases = [
        (
            "device",
            Fate::WaitForSpace,
            "COPY (SELECT repeat('x', 99999)) TO '/dev/full'",
        ),
        (
            "temp_file_limit",
            Fate::DeadLetter,
            "SET LOCAL temp_file_limit = 0; SET LOCAL work_mem = 64; SELECT count(*) FROM generate_series(1, 99999)",
        ),
        (
            "read-only",
            Fate::DeadLetter,
            "SET TRANSACTION READ ONLY; CREATE TABLE effects ()",
        ),
        (
            "terminating",
            Fate::DeadLetter,
            "SELECT pg_terminate_backend(pg_backend_pid())",
        ),
    ];
    for (word, fate, statement) in cases {
        let store = PostgresInbox::connect(&server.url()).await.unwrap();
        let error = check_neighbours(store, word, fate, async |tx| {
            raw_sql(statement).execute(&mut **tx).await.map(drop)
        })
        .await;
        assert!(error.contains(word), "{error}");
    }
}

#[tokio::test]
async fn bad_statements_stop_no_neighbour_on_mysql() {
    let server = MySql::start();
    let cases = [
        (
            "1114",
            Fate::WaitForSpace,
            "SET max_heap_table_size = 16384;
             CREATE TEMPORARY TABLE report ENGINE = MEMORY
             WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < 900)
             SELECT REPEAT('x', 250) AS line FROM numbers",
        ),
        (
            "1041",
            Fate::DeadLetter,
            "SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1041",
        ),
    ];
    for (code, fate, statement) in cases {
        let store = MySqlInbox::new(MySqlPool::connect(&server.url()).await.unwrap());
        let error = check_neighbours(store, code, fate, async |tx| {
            raw_sql(statement).execute(&mut **tx).await.map(drop)
        })
        .await;
        assert!(error.contains(code), "{error}");
    }
}

#[tokio::test]
async fn blocking_handler_times_out_on_postgresql() {
    let server = Postgres::start();
    let store = PostgresInbox::connect(&server.url()).await.unwrap();
    let write = "CREATE TABLE effects AS SELECT 1";
    check_blocking(store, async |tx| raw_sql(write).execute(&mut **tx).await.map(drop)).await;
}

#[tokio::test]
async fn blocking_handler_times_out_on_mysql() {
    let server = MySql::start();
    let pool = MySqlPool::connect(&server.url()).await.unwrap();
    raw_sql("CREATE TABLE effects (n INT)").execute(&pool).await.unwrap();
    let write = "INSERT INTO effects VALUES (1)";
    check_blocking(MySqlInbox::new(pool), async |tx| {
        raw_sql(write).execute(&mut **tx).await.map(drop)
    })
    .await;
}
