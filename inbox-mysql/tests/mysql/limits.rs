//! Statements that do not end, pools without a free connection, and large values.

use std::time::Duration;

use inbox_core::{ErrorKind, Inbox, InboxStore, Outcome, Pending, Transactions};
use inbox_mysql::{MySqlInbox, sqlx};
use inbox_test_support::{OneMessage, eventually};
use sqlx::{AssertSqlSafe, raw_sql};
use tokio::sync::watch;

use crate::database::{Database, PoolOptions, Server, id, process};
use crate::messages::{HOUR, park, waiting, work};
use crate::sql::lease;

/// Unlike `SLEEP`, this statement does not notice if its connection is closed.
const ENDLESS: &str = "SELECT BENCHMARK(1000000000000, SHA2('endless', 256))";

#[tokio::test]
async fn statement_of_a_cancelled_handler_is_stopped() {
    let database = Database::new(1).await;
    let (inbox, observer) = (database.inbox().await, database.observer().await);
    let running = "SELECT COUNT(*) FROM information_schema.processlist \
                   WHERE db = DATABASE() AND info LIKE 'SELECT BENCHMARK%'";
    for (name, statements) in [("rollback", 1), ("rollback of several", 2), ("drop", 1)] {
        let mut tx = inbox.store().begin().await.unwrap();
        assert!(inbox.try_claim(&mut tx, id(name)).await.unwrap().is_new());
        tokio::select! {
            ended = raw_sql(AssertSqlSafe(vec![ENDLESS; statements].join("; "))).execute(&mut *tx) => panic!("{ended:?}"),
            () = eventually("the statement runs", async || observer.number(running).await == 1) => {}
        }
        if name == "drop" {
            drop(tx);
        } else {
            let rollback = tokio::time::timeout(Duration::from_mins(1), inbox.store().rollback(tx));
            rollback.await.expect(name).expect(name);
        }
        eventually("the statement has ended", async || observer.number(running).await == 0).await;
        assert_eq!(process(&inbox, name).await.unwrap(), Outcome::Processed(()));
    }
}

#[tokio::test]
async fn leases_are_renewed_while_handlers_occupy_the_pool() {
    let database = Database::new(1).await;
    let token = lease(&database.inbox().await, id("a")).await;
    // Only the pool's hook selects the right database.
    let select = format!("USE {}", database.name);
    let pool = PoolOptions::new().max_connections(1).after_connect(move |conn, _| {
        let select = raw_sql(AssertSqlSafe(select.clone()));
        Box::pin(async move { select.execute(conn).await.map(drop) })
    });
    let pool = pool.connect_lazy_with(database.options().database("information_schema"));
    let inbox = Inbox::new(MySqlInbox::new(pool), "billing").unwrap();
    let _handler = inbox.store().begin().await.unwrap();
    assert!(inbox.store().renew(&inbox.key(id("a")), token, HOUR).await.unwrap());
    let minutes = "SELECT TIMESTAMPDIFF(MINUTE, UTC_TIMESTAMP(), available_at) FROM inbox_pending";
    assert!(database.number(minutes).await > 30);
}

#[tokio::test]
async fn pool_keeps_its_connection_if_a_spare_one_is_faster() {
    let database = Database::new(1).await;
    let token = lease(&database.inbox().await, id("a")).await;
    let (answer, answers) = watch::channel(true);
    let pool = PoolOptions::new().max_connections(1).before_acquire(move |_, _| {
        let mut answers = answers.clone();
        Box::pin(async move { Ok(answers.wait_for(|answers| *answers).await.is_ok()) })
    });
    let slow = Database {
        pool: pool.connect_lazy_with(database.options()),
        name: database.name,
    };
    let inbox = slow.inbox().await;
    let connection = slow.number("SELECT CONNECTION_ID()").await;
    eventually("the connection is back", async || slow.pool.num_idle() == 1).await;
    answer.send_replace(false);
    assert!(inbox.store().renew(&inbox.key(id("a")), token, HOUR).await.unwrap());
    answer.send_replace(true);
    assert_eq!(slow.number("SELECT CONNECTION_ID()").await, connection);
}

#[tokio::test]
async fn long_ordering_keys_keep_their_order() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    let keys = ["1", "2"].map(|end| "ü".repeat(1_500) + end);
    park(
        &inbox,
        &[waiting("a", &keys[0]), waiting("b", &keys[0])],
        Duration::ZERO,
    )
    .await;
    let mut tx = inbox.store().begin().await.unwrap();
    let blocked = inbox.store().blocked_keys(&mut tx, inbox.group(), &keys).await;
    assert_eq!(blocked.unwrap(), keys[..1]);
    inbox.store().rollback(tx).await.unwrap();
    assert_eq!(work(&inbox, 10, 1).await, ["a"]);
    assert_eq!(work(&inbox, 10, 1).await, ["b"]);
}

#[tokio::test]
async fn values_above_the_packet_size_are_invalid_and_no_outage() {
    const LIMIT: usize = 1 << 20;
    let server = Server::start_with(&format!("max_allowed_packet = {LIMIT}"));
    let database = Database::on(&server.url(), 1).await;
    let inbox = database.inbox().await;
    let store = inbox.store();
    let of_size = |name, size| {
        let mut pending = waiting(name, name);
        pending.message.payload = vec![0xff; size];
        pending
    };
    let large = of_size("large", LIMIT);
    let mut tx = store.begin().await.unwrap();
    let parked = store.park(&mut tx, &large, HOUR).await;
    let answered = store.write_answer(&mut tx, &large.key(), &large.message.payload).await;
    for error in [parked.unwrap_err(), answered.unwrap_err()] {
        assert_eq!(error.kind(), ErrorKind::InvalidInput, "{error}");
        assert!(error.to_string().contains("max_allowed_packet"), "{error}");
    }
    store.rollback(tx).await.unwrap();

    // Only together are these too large.
    park(
        &inbox,
        &["a", "b", "c"].map(|name| of_size(name, LIMIT - 600)),
        Duration::ZERO,
    )
    .await;
    let taken = store.take(inbox.group(), 10, HOUR).await.unwrap();
    let sizes: Vec<usize> = taken.iter().map(|pending| pending.message.payload.len()).collect();
    assert_eq!(sizes, [LIMIT - 600; 3]);
}
