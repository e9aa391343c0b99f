//! Tests that are the same for PostgreSQL and MySQL, and their helper functions. The test programs of both stores include
//! this file. Their module `database` defines the types.

pub(crate) mod cancel;
mod contention;
mod enqueue;
pub(crate) mod handover;
mod idle_limit;
pub(crate) mod managed;
mod rollback;
pub(crate) mod silence;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use inbox_core::{
    Delivery, ErrorKind, Inbox, Message, MessageId, Outcome, PendingMessage, PendingState, Result, RetryPolicy,
    Transactions, Upkeep,
};
use inbox_test_servers::{Proxy, Stop};
use inbox_test_support::{OneMessage, eventually};

use crate::database::sqlx::{self, Acquire, AssertSqlSafe, Row, raw_sql};
use crate::database::{Builder, Database, Options, Pool, PoolOptions, Server, Store, write_effect};

impl Database {
    pub(crate) async fn inbox(&self) -> Inbox<Store> {
        self.inbox_with(|builder| builder).await
    }

    pub(crate) async fn inbox_with(&self, options: impl FnOnce(Builder) -> Builder) -> Inbox<Store> {
        let store = options(Store::builder(self.pool.clone())).build().unwrap();
        let inbox = Inbox::new(store, "billing").unwrap();
        inbox.setup().await.unwrap();
        inbox
    }

    pub(crate) fn options(&self) -> Options {
        (*self.pool.connect_options()).clone()
    }

    pub(crate) async fn run(&self, sql: &str) {
        if let Err(error) = raw_sql(AssertSqlSafe(sql)).execute(&self.pool).await {
            panic!("{sql}: {error}");
        }
    }

    pub(crate) async fn number(&self, sql: &str) -> i64 {
        // MySQL 9 fails to read this list while another test's statement has a binary argument.
        let is_list = sql.contains("information_schema.processlist");
        let deadline = Instant::now() + Duration::from_mins(1);
        loop {
            match raw_sql(AssertSqlSafe(sql)).fetch_one(&self.pool).await {
                Err(_) if is_list && Instant::now() < deadline => tokio::task::yield_now().await,
                row => return row.unwrap().try_get_unchecked(0).unwrap(),
            }
        }
    }

    /// Returns the number of records and the number of effects.
    pub(crate) async fn counts(&self) -> (i64, i64) {
        let records = self.number("SELECT count(*) FROM inbox_events").await;
        (records, self.number("SELECT count(*) FROM effects").await)
    }
}

pub(crate) async fn pool(options: Options, connections: u32) -> Pool {
    let pool = PoolOptions::new().max_connections(connections);
    pool.connect_with(options).await.unwrap()
}

/// Processes a message whose effect is a row in `effects`.
pub(crate) async fn process(inbox: &Inbox<Store>, name: &str) -> Result<Outcome<()>> {
    inbox.process(id(name), async |tx| write_effect(tx, name).await).await
}

pub(crate) fn id(name: impl AsRef<str>) -> MessageId {
    MessageId::new(name).unwrap()
}

pub(crate) fn ids(prefix: &str, count: usize) -> Vec<Delivery> {
    (0..count)
        .map(|number| id(format!("{prefix}{number}")).into())
        .collect()
}

/// Parks a message, takes it, and returns the token of its lease.
pub(crate) async fn lease(inbox: &Inbox<Store>, id: MessageId) -> i64 {
    let store = inbox.store();
    let message = PendingMessage::new(inbox.group().clone(), Message::new(id, ""), PendingState::Waiting);
    let mut tx = store.begin().await.unwrap();
    assert!(inbox.try_claim(&mut tx, id).await.unwrap().is_new());
    assert!(store.park(&mut tx, &message, Duration::ZERO).await.unwrap());
    store.commit(tx).await.unwrap();
    store.take(inbox.group(), 1, Duration::from_mins(1)).await.unwrap()[0]
        .message
        .token
}

/// Starts a proxy in front of the server, and returns the options to connect through it.
pub(crate) fn proxy(database: &Database) -> (Proxy, Options) {
    let options = database.options();
    let proxy = Proxy::before(options.get_host(), options.get_port());
    let options = options.host("127.0.0.1").port(proxy.port());
    (proxy, options)
}

#[tokio::test]
async fn claim_commits_or_rolls_back_with_the_callers_transaction() {
    let database = Database::new(2).await;
    let inbox = database.inbox().await;
    let mut tx = database.pool.begin().await.unwrap();
    assert!(!inbox.is_duplicate(&mut tx, id("a")).await.unwrap());
    tx.rollback().await.unwrap();
    let mut tx = database.pool.begin().await.unwrap();
    assert!(!inbox.is_duplicate(&mut tx, id("a")).await.unwrap());
    tx.commit().await.unwrap();
    let mut tx = database.pool.begin().await.unwrap();
    assert!(inbox.is_duplicate(&mut tx, id("a")).await.unwrap());
}

#[tokio::test]
async fn claims_and_handlers_can_use_savepoints() {
    let database = Database::new(2).await;
    let inbox = database.inbox().await;
    let mut tx = database.pool.begin().await.unwrap();
    let mut savepoint = tx.begin().await.unwrap();
    assert!(inbox.try_claim(&mut savepoint, id("a")).await.unwrap().is_new());
    savepoint.rollback().await.unwrap();
    assert!(inbox.try_claim(&mut tx, id("a")).await.unwrap().is_new());
    drop(tx);

    let outcome = inbox.process(id("a"), async |tx| {
        let mut savepoint = tx.begin().await?;
        let insert = "INSERT INTO effects VALUES ('undone')";
        raw_sql(insert).execute(&mut *savepoint).await?;
        raw_sql("SELECT * FROM missing")
            .execute(&mut *savepoint)
            .await
            .unwrap_err();
        savepoint.rollback().await?;
        drop(tx.begin().await?);
        write_effect(tx, "a").await
    });
    assert_eq!(outcome.await.unwrap(), Outcome::Processed(()));
    assert_eq!(database.counts().await, (1, 1));
}

#[tokio::test]
async fn operators_do_not_wait_for_consumers() {
    let database = Database::new(3).await;
    let inbox = database.inbox().await;
    let (store, new, retried) = (inbox.store(), id("new"), id("retried"));
    let token = lease(&inbox, retried).await;
    let mut tx = store.begin().await.unwrap();
    assert!(inbox.try_claim(&mut tx, new).await.unwrap().is_new());
    assert!(
        store
            .settle(&mut tx, &inbox.key(retried), token)
            .await
            .unwrap()
            .is_some()
    );
    for id in [new, retried] {
        let key = inbox.key(id);
        // Each of them would fail after it has waited for the lock.
        assert!(!store.forget(&key).await.unwrap());
        assert!(!store.retry(&key).await.unwrap());
        assert!(!store.discard(&key).await.unwrap());
    }
}

/// The application has forgotten to end a transaction on the pool's only connection.
#[tokio::test]
async fn connection_that_is_still_in_a_transaction_is_replaced() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    let unfinished = raw_sql("BEGIN; SELECT * FROM effects; SELECT * FROM missing");
    unfinished.execute(&database.pool).await.unwrap_err();
    assert_eq!(process(&inbox, "a").await.unwrap(), Outcome::Processed(()));
    assert_eq!(database.counts().await, (1, 1));
}

#[tokio::test]
async fn commit_without_a_reply_is_unknown_and_then_repeated_safely() {
    let database = Database::new(1).await;
    database.inbox().await;
    let (proxy, options) = proxy(&database);
    let store = Store::new(pool(options, 1).await);
    let inbox = Inbox::new(store, "billing").unwrap().with_retry(RetryPolicy::never());
    proxy.cut_at_commit(true);
    let error = process(&inbox, "a").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::OutcomeUnknown, "{error}");
    proxy.cut_at_commit(false);
    assert!(process(&inbox, "a").await.unwrap().may_acknowledge());
    assert_eq!(database.counts().await, (1, 1));
}

/// Drops futures at random moments. No message may be half processed, and no connection may stay in a transaction.
#[tokio::test]
async fn dropped_futures_leave_nothing_half_done() {
    let database = Database::new(3).await;
    let inbox = database.inbox().await;
    let process_all = async |batch: &[Delivery]| {
        inbox
            .process_batch(
                batch,
                |delivery| *delivery,
                async |tx, new| {
                    for delivery in new {
                        write_effect(tx, &delivery.id().to_string()).await?;
                    }
                    Ok::<_, sqlx::Error>(())
                },
            )
            .await
    };
    let mut all = Vec::new();
    for number in 0..300_u64 {
        let moment = Duration::from_micros(number.wrapping_mul(2_654_435_761) % 4_000);
        let name = format!("m{number}");
        if number % 2 == 0 {
            all.push(id(&name).into());
            let _ = tokio::time::timeout(moment, process(&inbox, &name)).await;
        } else {
            let batch = ids(&format!("{name}-"), 2);
            all.extend(&batch);
            let _ = tokio::time::timeout(moment, process_all(&batch)).await;
        }
        // A single statement is committed immediately, unless its connection is still inside a transaction.
        database.run("INSERT INTO effects VALUES ('alone')").await;
    }
    let observer = database.observer().await;
    let alone = "SELECT count(*) FROM effects WHERE id = 'alone'";
    assert_eq!(observer.number(alone).await, 300);
    observer.run("DELETE FROM effects WHERE id = 'alone'").await;
    eventually("no transaction is open", async || {
        observer.open_transactions().await == 0
    })
    .await;
    let (records, effects) = observer.counts().await;
    assert_eq!(records, effects);
    assert!(records < 450, "no future was dropped before its commit");

    // A record without its effect would skip a redelivery, and an effect without its record would be repeated.
    for outcome in process_all(&all).await {
        assert!(outcome.unwrap().may_acknowledge());
    }
    assert_eq!(observer.counts().await, (450, 450));
    assert_eq!(observer.number("SELECT count(DISTINCT id) FROM effects").await, 450);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crashes_and_restarts_neither_lose_nor_repeat_effects() {
    let mut server = Server::start();
    let database = Database::on(&server.url(), 8).await;
    let inbox = database.inbox().await.with_retry(RetryPolicy::never());
    let stop = Arc::new(AtomicBool::new(false));
    let consumers: Vec<_> = (0..8)
        .map(|consumer| {
            let (inbox, stop) = (inbox.clone(), Arc::clone(&stop));
            tokio::spawn(async move {
                let (mut acknowledged, mut errors) = (0, 0);
                while !stop.load(Ordering::SeqCst) {
                    match process(&inbox, &format!("{consumer}-{acknowledged}")).await {
                        Ok(outcome) => acknowledged += i64::from(outcome.may_acknowledge()),
                        Err(error) => {
                            assert!(error.is_retryable(), "{error:?}");
                            errors += 1;
                            tokio::time::sleep(Duration::from_millis(5)).await;
                        }
                    }
                }
                (acknowledged, errors)
            })
        })
        .collect();
    // Uses a new connection each time, because those in the pool may be broken.
    let effects = async || database.observer().await.counts().await.1;
    for how in [Stop::Immediate, Stop::Fast] {
        let before = effects().await;
        eventually("there is load", async || effects().await > before + 50).await;
        tokio::task::block_in_place(|| {
            server.stop(how);
            server.start_again();
        });
    }
    let before = effects().await;
    eventually("the consumers continue", async || effects().await > before + 50).await;
    stop.store(true, Ordering::SeqCst);
    let (mut acknowledged, mut errors) = (0, 0);
    for consumer in consumers {
        let (messages, failures) = consumer.await.unwrap();
        acknowledged += messages;
        errors += failures;
    }
    assert!(errors > 0);
    let observer = database.observer().await;
    assert_eq!(observer.counts().await, (acknowledged, acknowledged));
    let distinct = "SELECT count(DISTINCT id) FROM effects";
    assert_eq!(observer.number(distinct).await, acknowledged);
}

/// Processes one message, then adds an `obstacle` to the table. All claims must fail with the `expected` words.
pub(crate) async fn assert_claims_are_rejected(obstacle: &str, expected: &str) {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    assert_eq!(process(&inbox, "first").await.unwrap(), Outcome::Processed(()));
    database.run(obstacle).await;
    let mut errors = vec![process(&inbox, "a").await.unwrap_err()];
    for batch in [false, true] {
        let claim = async || {
            let mut tx = database.pool.begin().await.unwrap();
            if batch {
                inbox.try_claim_batch(&mut tx, &ids("b", 2)).await.unwrap_err()
            } else {
                inbox.try_claim(&mut tx, id("a")).await.unwrap_err()
            }
        };
        // PostgreSQL takes the first two unique violations of an id for conflicts.
        let mut error = claim().await;
        for _ in 0..2 {
            if error.kind() == ErrorKind::Conflict {
                error = claim().await;
            }
        }
        errors.push(error);
    }
    for error in errors {
        assert_eq!(error.kind(), ErrorKind::Schema, "{error}");
        assert!(error.to_string().contains(expected), "{error}");
    }
}

/// Creates a table that `setup` must refuse with the `expected` words.
pub(crate) async fn assert_table_is_unsuitable(table: &str, expected: &str) {
    let database = Database::new(1).await;
    database.run(table).await;
    let store = Store::new(database.pool.clone());
    let error = store.setup().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Schema, "{table}: {error}");
    assert!(error.to_string().contains(expected), "{table}: {error}");
    assert!(!store.check().await.unwrap().is_healthy(), "{table}");
}

#[tokio::test]
async fn records_that_a_constraint_rejects_are_errors_and_not_duplicates() {
    let unique = "CREATE UNIQUE INDEX one_per_group ON inbox_events (consumer_group)";
    assert_claims_are_rejected(unique, "one_per_group").await;
    let check = "DELETE FROM inbox_events; \
                 ALTER TABLE inbox_events ADD CONSTRAINT never CHECK (processed_at < '2000-01-01')";
    assert_claims_are_rejected(check, "never").await;
}

#[tokio::test]
async fn view_in_place_of_the_table_is_reported() {
    assert_table_is_unsuitable("CREATE VIEW inbox_events AS SELECT 1", "inbox_events").await;
}

#[tokio::test]
async fn missing_tables_ask_for_setup() {
    let database = Database::new(1).await;
    let inbox = Inbox::new(Store::new(database.pool.clone()), "billing").unwrap();
    let error = process(&inbox, "a").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Schema, "{error}");
    assert!(error.to_string().contains("call `setup`"), "{error}");
}
