//! The store's statements must not change what the application's own statements see: its snapshot and its last insert
//! id.

use std::time::Duration;

use futures_util::future::join_all;
use inbox_consumer::{Consumer, Outbox};
use inbox_core::{
    Cancellation, ClaimIn, EnqueueIn, Enqueued, ErrorKind, Inbox, NewMessage, Pending, Timer, Transactions,
};
use inbox_mysql::sqlx::{self, MySqlConnection, Row, raw_sql};
use inbox_test_support::{OneMessage, eventually};
use tokio::sync::Barrier;

use crate::consumer::{broker, is_done, run_during};
use crate::database::{Database, Store, id, ids, pool, process};
use crate::messages::{HOUR, take, waiting};

const LEDGER: &str = "CREATE TABLE accounts (id INT PRIMARY KEY); INSERT INTO accounts VALUES (1); \
                      CREATE TABLE ledger (id SERIAL, amount INT NOT NULL) AUTO_INCREMENT = 5000";
const DEPOSIT: &str = "INSERT INTO ledger (amount) VALUES (100)";
const BALANCE: &str = "SELECT SUM(amount) FROM ledger";

/// Every call that takes the caller's transaction, with its different paths.
const CALLS: [&str; 14] = [
    "claim",
    "claim batch",
    "claim large batch",
    "send",
    "send duplicate",
    "enqueue",
    "enqueue duplicate",
    "enqueue batch",
    "enqueue large batch",
    "set timer",
    "reset timer",
    "cancel missing timer",
    "request run",
    "cancel queued message",
];

fn message(name: &str) -> NewMessage {
    NewMessage::new(name, "").unwrap().subject("orders")
}

/// Returns a timer that fires in an hour.
fn timer(name: &str) -> Timer {
    Timer::new(name, "").unwrap().id(name).after(HOUR)
}

/// Stores what the [`CALLS`] with this `prefix` will run into.
async fn prepare(inbox: &Inbox<Store>, prefix: &str) {
    let name = |name| format!("{prefix}{name}");
    let mut tx = inbox.store().begin().await.unwrap();
    let queue = ["0", "1"].map(|number| message(&name(number)).ordering_key(prefix));
    inbox.enqueue_batch(&mut tx, queue).await.unwrap();
    let outbox = Outbox::new(inbox).unwrap();
    outbox.send(&mut tx, message(&name("0"))).await.unwrap();
    inbox.set_timer(&mut tx, timer(&name("timer"))).await.unwrap();
    inbox.store().commit(tx).await.unwrap();
}

async fn call<T: Send>(inbox: &Inbox<Store>, tx: &mut T, call: &str, prefix: &str)
where
    Store: ClaimIn<T> + EnqueueIn<T>,
{
    let name = |name: &str| format!("{prefix}{name}");
    let (old, new, outbox) = (name("0"), name("new"), Outbox::new(inbox).unwrap());
    let size = if call.contains("large") { 200 } else { 5 };
    match call {
        "claim" => {
            assert!(inbox.is_duplicate(tx, id(old)).await.unwrap());
            assert!(!inbox.is_duplicate(tx, id(new)).await.unwrap());
        }
        "claim batch" | "claim large batch" => {
            let claims = inbox.try_claim_batch(tx, &ids(prefix, size)).await.unwrap();
            assert_eq!(claims.iter().flatten().filter(|claim| claim.is_new()).count(), size - 2);
        }
        "send" => assert_eq!(outbox.send(tx, message(&new)).await.unwrap(), Enqueued::New),
        "send duplicate" => assert_eq!(outbox.send(tx, message(&old)).await.unwrap(), Enqueued::Duplicate),
        "enqueue" => assert_eq!(inbox.enqueue(tx, message(&new)).await.unwrap(), Enqueued::New),
        "enqueue duplicate" => {
            let enqueued = inbox.enqueue(tx, message(&old).ordering_key(prefix)).await;
            assert_eq!(enqueued.unwrap(), Enqueued::Duplicate);
        }
        "enqueue batch" | "enqueue large batch" => {
            let batch = (0..size).map(|number| message(&name(&number.to_string())).ordering_key(prefix));
            let enqueued = inbox.enqueue_batch(tx, batch.collect::<Vec<_>>()).await.unwrap();
            assert_eq!(enqueued.iter().filter(|one| **one == Enqueued::New).count(), size - 2);
        }
        "set timer" => inbox.set_timer(tx, timer(&new)).await.unwrap(),
        "reset timer" => inbox.set_timer(tx, timer(&name("timer"))).await.unwrap(),
        "cancel missing timer" => assert_eq!(inbox.cancel_timer(tx, &new).await.unwrap(), Cancellation::NotFound),
        "request run" => inbox.request_run(tx, Timer::new(new, "").unwrap()).await.unwrap(),
        "cancel queued message" => assert_eq!(inbox.cancel(tx, id(old)).await.unwrap(), Cancellation::Cancelled),
        _ => unreachable!(),
    }
}

async fn number(conn: &mut MySqlConnection, query: &'static str) -> i64 {
    raw_sql(query).fetch_one(conn).await.unwrap().get_unchecked(0)
}

/// Locks the account, and withdraws 100 if the balance allows it.
async fn withdraw(conn: &mut MySqlConnection) {
    number(conn, "SELECT id FROM accounts WHERE id = 1 FOR UPDATE").await;
    if number(conn, BALANCE).await >= 100 {
        let insert = raw_sql("INSERT INTO ledger (amount) VALUES (-100)");
        insert.execute(conn).await.unwrap();
    }
}

async fn withdraw_and_commit(database: &Database) {
    let mut tx = database.pool.begin().await.unwrap();
    withdraw(&mut tx).await;
    tx.commit().await.unwrap();
}

/// The caller holds the pool's only connection, and a rival empties the account between our call and the caller's lock.
#[tokio::test]
async fn caller_sees_what_was_committed_before_its_lock() {
    let mut overdrawn = Vec::new();
    for database in Database::both(1).await {
        let (known, rival) = (database.inbox().await, database.observer().await);
        database.run(LEDGER).await;
        for (name, is_first_use) in CALLS.into_iter().flat_map(|name| [(name, false), (name, true)]) {
            let prefix = format!("{name} {is_first_use} ");
            prepare(&known, &prefix).await;
            database.run(&format!("DELETE FROM ledger; {DEPOSIT}")).await;
            let fresh = Inbox::new(Store::new(database.pool.clone()), "billing").unwrap();
            let mut tx = database.pool.begin().await.unwrap();
            call(if is_first_use { &fresh } else { &known }, &mut tx, name, &prefix).await;
            withdraw_and_commit(&rival).await;
            withdraw(&mut tx).await;
            tx.commit().await.unwrap();
            if database.number(BALANCE).await != 0 {
                overdrawn.push(prefix);
            }
        }
    }
    assert!(overdrawn.is_empty(), "{overdrawn:?}");
}

/// Before the handler runs, the consumer has looked up blocked keys, and claimed or settled the message.
#[tokio::test]
async fn handler_sees_what_was_committed_before_its_lock() {
    for database in Database::both(4).await {
        let (inbox, rival) = (database.inbox().await, database.observer().await);
        database.run(LEDGER).await;
        let mut tx = database.pool.begin().await.unwrap();
        inbox.enqueue(&mut tx, message("stored")).await.unwrap();
        tx.commit().await.unwrap();
        let _ = process(&inbox, "0").await.unwrap();
        let (broker, mails) = (broker(3), inbox.for_group("mails").unwrap());
        let consumer = Consumer::new(broker.clone(), inbox.clone()).concurrency(1).batch(1);
        let consumer = consumer.in_order_of(|_| "key".into()).run(async |tx, received| {
            rival.run(DEPOSIT).await;
            mails.enqueue(tx, message("mail")).await?;
            inbox.write_answer(tx, received.id, b"done").await?;
            withdraw_and_commit(&rival).await;
            withdraw(tx).await;
            Ok::<_, inbox_core::Error>(())
        });
        let done = eventually("the work is done", async || is_done(&broker, 0, &inbox).await);
        run_during(consumer, done).await;
        let entries = database.number("SELECT COUNT(*) FROM ledger").await;
        assert_eq!((entries, database.number(BALANCE).await), (6, 0));
    }
}

/// All transactions hold their connection before the first call, and stay open until every call has returned.
#[tokio::test]
async fn full_pool_of_transactions_with_different_ids_does_not_deadlock() {
    const SIZE: u32 = 16;
    for database in Database::both(SIZE).await {
        let inbox = database.inbox().await;
        database.run(&format!("{LEDGER}; {DEPOSIT}")).await;
        let _ = process(&inbox, "old").await.unwrap();
        let (outbox, barrier) = (Outbox::new(&inbox).unwrap(), Barrier::new(SIZE as usize));
        join_all((0..SIZE).map(async |number| {
            let (mut tx, name) = (database.pool.begin().await.unwrap(), number.to_string());
            barrier.wait().await;
            assert_eq!(outbox.send(&mut tx, message(&name)).await.unwrap(), Enqueued::New);
            assert!(inbox.is_duplicate(&mut tx, id("old")).await.unwrap());
            assert!(!inbox.is_duplicate(&mut tx, id(&name)).await.unwrap());
            inbox.set_timer(&mut tx, timer(&name)).await.unwrap();
            barrier.wait().await;
            withdraw(&mut tx).await;
            tx.commit().await.unwrap();
        }))
        .await;
        assert_eq!(outbox.inbox().count_pending().await.unwrap().waiting, u64::from(SIZE));
        assert_eq!(database.number(BALANCE).await, 0);
    }
}

/// The handler's transaction stays open until the end, so an enqueue that waited for it would time out.
#[tokio::test]
async fn enqueue_of_a_running_message_neither_waits_nor_fixes_the_snapshot() {
    for database in Database::both(2).await {
        let (inbox, rival) = (database.inbox().await, database.observer().await);
        database.run(LEDGER).await;
        let mut tx = database.pool.begin().await.unwrap();
        inbox.enqueue(&mut tx, message("running")).await.unwrap();
        tx.commit().await.unwrap();
        let (key, token) = (inbox.key(id("running")), take(&inbox, 1, 1).await[0].token);
        let mut handler = inbox.store().begin().await.unwrap();
        assert!(inbox.store().settle(&mut handler, &key, token).await.unwrap().is_some());

        for level in ["REPEATABLE READ", "SERIALIZABLE"] {
            rival.run(DEPOSIT).await;
            let begin = format!("SET TRANSACTION ISOLATION LEVEL {level}; BEGIN");
            let mut tx = database.pool.begin_with(sqlx::AssertSqlSafe(begin)).await.unwrap();
            let enqueued = inbox.enqueue(&mut tx, message("running")).await;
            assert_eq!(enqueued.unwrap(), Enqueued::Duplicate);
            let batch = [message(level), NewMessage::new("running", "different").unwrap()];
            let results = inbox.enqueue_batch_checked(&mut tx, batch).await.unwrap();
            let results = results.into_iter().map(|result| result.map_err(|error| error.kind()));
            assert!(results.eq([Ok(Enqueued::New), Err(ErrorKind::PayloadMismatch)]));
            withdraw_and_commit(&rival).await;
            withdraw(&mut tx).await;
            tx.commit().await.unwrap();
            assert_eq!(database.number(BALANCE).await, 0);
        }
        inbox.store().commit(handler).await.unwrap();
    }
}

/// A lock that stayed on the pooled connection would keep the next handler of the message from taking it.
#[tokio::test]
async fn handlers_leave_no_named_lock_behind() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    let token = crate::sql::lease(&inbox, id("a")).await;
    for commits in [false, true] {
        let (store, key) = (inbox.store(), inbox.key(id("a")));
        let mut tx = store.begin().await.unwrap();
        assert!(store.settle(&mut tx, &key, token).await.unwrap().is_some());
        if commits {
            store.commit(tx).await
        } else {
            store.rollback(tx).await
        }
        .unwrap();
        assert_eq!(database.number("SELECT RELEASE_ALL_LOCKS()").await, 0);
    }
}

#[tokio::test]
async fn cancel_in_the_callers_transaction_frees_the_next_message_of_its_key() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    prepare(&inbox, "a").await;
    let behind = "SELECT COUNT(*) FROM inbox_pending WHERE is_behind";
    assert_eq!(database.number(behind).await, 1);
    let mut tx = database.pool.begin().await.unwrap();
    call(&inbox, &mut tx, "cancel queued message", "a").await;
    tx.commit().await.unwrap();
    assert_eq!(database.number(behind).await, 0);
}

#[tokio::test]
async fn calls_need_no_second_connection_but_never_skip_an_unfinished_message() {
    let database = Database::new(1).await;
    let unlimited = database.inbox().await;
    database.run(LEDGER).await;
    let user = database
        .create_user(&["inbox_events", "inbox_pending", "accounts", "ledger"])
        .await;
    database
        .run(&format!("ALTER USER {user} WITH MAX_USER_CONNECTIONS 1"))
        .await;
    let pool = pool(database.options().username(&user), 1).await;
    let inbox = Inbox::new(Store::new(pool.clone()), "billing").unwrap();
    for name in CALLS {
        prepare(&unlimited, name).await;
        database.run(DEPOSIT).await;
        let mut tx = pool.begin().await.unwrap();
        call(&inbox, &mut tx, name, name).await;
        withdraw_and_commit(&database).await;
        withdraw(&mut tx).await;
        tx.commit().await.unwrap();
        assert_eq!(database.number(BALANCE).await, 0, "{name}");
    }
    crate::unfinished::abandon(&unlimited, &ids("unfinished", 1)).await;
    let mut tx = pool.begin().await.unwrap();
    let error = inbox.try_claim(&mut tx, id("unfinished0")).await.unwrap_err();
    assert!(error.is_retryable(), "{error}");
}

/// The store's pool is on another database, which has no such message.
#[tokio::test]
async fn unfinished_message_is_found_in_the_callers_database() {
    let (database, tenant) = (Database::new(1).await, Database::new(1).await);
    let inbox = database.inbox().await;
    crate::unfinished::abandon(&tenant.inbox().await, &ids("a", 1)).await;
    for size in [1, 200] {
        let mut tx = tenant.pool.begin().await.unwrap();
        let claims = inbox.try_claim_batch(&mut tx, &ids("a", size)).await.unwrap();
        assert_eq!(claims[0].as_ref().unwrap_err().kind(), ErrorKind::TransactionEnded);
    }
}

/// Inserts a row of the application, and returns its id.
async fn deposit(conn: &mut MySqlConnection) -> i64 {
    raw_sql(DEPOSIT).execute(&mut *conn).await.unwrap();
    number(conn, "SELECT MAX(id) FROM ledger").await
}

async fn last_insert_id(conn: &mut MySqlConnection) -> i64 {
    number(conn, "SELECT LAST_INSERT_ID()").await
}

#[tokio::test]
async fn calls_preserve_the_last_insert_id() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    database.run(LEDGER).await;
    let store = inbox.store();
    for name in CALLS {
        prepare(&inbox, name).await;
        let mut tx = database.pool.begin().await.unwrap();
        let own = deposit(&mut tx).await;
        call(&inbox, &mut tx, name, name).await;
        assert_eq!(last_insert_id(&mut tx).await, own, "{name} in sqlx's transaction");
        tx.rollback().await.unwrap();

        let mut tx = store.begin().await.unwrap();
        let own = deposit(&mut tx).await;
        call(&inbox, &mut tx, name, name).await;
        assert_eq!(last_insert_id(&mut tx).await, own, "{name} in the store's transaction");
        store.rollback(tx).await.unwrap();
    }
    let mut tx = store.begin().await.unwrap();
    let own = deposit(&mut tx).await;
    assert!(!inbox.is_duplicate(&mut tx, id("parked")).await.unwrap());
    inbox.write_answer(&mut tx, id("parked"), b"answer").await.unwrap();
    assert!(store.park(&mut tx, &waiting("parked", "key"), HOUR).await.unwrap());
    assert_eq!(last_insert_id(&mut tx).await, own);
}

/// One enqueue fails at its second row, and the other takes the place of an expired lease.
#[tokio::test]
async fn failed_inserts_preserve_the_last_insert_id() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    let obstacle = "ALTER TABLE inbox_pending ADD CHECK (message_id <> 'rejected')";
    database.run(&format!("{LEDGER}; {obstacle}")).await;
    let expired = inbox.key(id("expired"));
    let _ = inbox.store().acquire(&expired, Duration::ZERO).await.unwrap();
    let mut tx = database.pool.begin().await.unwrap();
    let own = deposit(&mut tx).await;
    for (second, succeeds) in [("rejected", false), ("expired", true)] {
        let enqueued = inbox.enqueue_batch(&mut tx, ["first", second].map(message)).await;
        assert_eq!((enqueued.is_ok(), last_insert_id(&mut tx).await), (succeeds, own));
    }
}
