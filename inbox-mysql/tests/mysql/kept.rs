//! With `keep_connections`, transactions keep their guards, and the pool gets its connections back as they were.

use inbox_core::{Inbox, Outcome, Transactions};
use sqlx::{Connection, MySqlConnection, Row, raw_sql};

use crate::database::{Database, MySqlTx, PoolOptions, Store, id, process, write_effect};
use crate::early_ends::{lose_deadlock, with_accounts};
use crate::sql::eventually;

const SETTINGS: &str = "SELECT CONCAT_WS(' ', @@autocommit + 0, @@innodb_lock_wait_timeout, @@lock_wait_timeout)";

/// Returns an inbox on a pool of its own, which counts in `@uses` how often it has given out a connection.
async fn keeping(database: &Database, connections: u32) -> Inbox<Store> {
    const OWN: &str = "SET @uses = 0, innodb_lock_wait_timeout = 71, lock_wait_timeout = 72";
    let pool = PoolOptions::new()
        .max_connections(connections)
        .after_connect(|conn, _| Box::pin(async { raw_sql(OWN).execute(conn).await.map(drop) }))
        .before_acquire(|conn, _| {
            Box::pin(async { raw_sql("SET @uses = @uses + 1").execute(conn).await.map(|_| true) })
        })
        .connect_lazy_with(database.options());
    let inbox = Inbox::new(Store::builder(pool).keep_connections(true).build().unwrap(), "billing").unwrap();
    inbox.setup().await.unwrap();
    inbox
}

async fn text(conn: &mut MySqlConnection, query: &'static str) -> String {
    raw_sql(query).fetch_one(conn).await.unwrap().get_unchecked(0)
}

/// Commits `statement`, and begins another transaction. Returns that, and whether it has the connection from the first.
async fn follow(store: &Store, statement: &'static str) -> (MySqlTx, bool) {
    const USE: &str = "SELECT CONCAT(CONNECTION_ID(), ' ', @uses)";
    let mut first = store.begin().await.unwrap();
    let before = text(&mut first, USE).await;
    raw_sql(statement).execute(&mut *first).await.unwrap();
    store.commit(first).await.unwrap();
    let mut second = store.begin().await.unwrap();
    let is_kept = text(&mut second, USE).await == before;
    (second, is_kept)
}

/// Tries until the machine is fast enough.
async fn on_kept_connection(store: &Store, earlier: &'static str) -> MySqlTx {
    let mut found = None;
    eventually("a connection is kept", async || {
        match follow(store, earlier).await {
            (tx, true) => found = Some(tx),
            (tx, false) => store.rollback(tx).await.unwrap(),
        }
        found.is_some()
    })
    .await;
    found.unwrap()
}

#[tokio::test]
async fn transaction_has_the_settings_of_the_store_and_the_pool_gets_its_own_back() {
    for database in Database::both(1).await {
        let inbox = keeping(&database, 3).await;
        let store = inbox.store();
        for commits in [true, false] {
            let mut tx = on_kept_connection(store, "SET lock_wait_timeout = 99").await;
            assert_eq!(text(&mut tx, SETTINGS).await, "0 5 5");
            let mut savepoint = Connection::begin(&mut *tx).await.unwrap();
            raw_sql("INSERT INTO effects VALUES ('undone')")
                .execute(&mut *savepoint)
                .await
                .unwrap();
            savepoint.rollback().await.unwrap();
            write_effect(&mut tx, "a").await.unwrap();
            let end = if commits { store.commit(tx) } else { store.rollback(tx) };
            end.await.unwrap();

            let mut all = Vec::new();
            for _ in 0..3 {
                let mut conn = store.pool().acquire().await.unwrap();
                assert_eq!(text(&mut conn, SETTINGS).await, "1 71 72");
                assert_eq!(text(&mut conn, "SELECT RELEASE_ALL_LOCKS()").await, "0");
                assert!(!conn.is_in_transaction());
                all.push(conn);
            }
        }
        assert_eq!(database.counts().await, (0, 1));
    }
}

#[tokio::test]
async fn ignored_deadlock_stores_nothing() {
    for database in Database::both(1).await {
        let (database, _) = with_accounts(database).await;
        let inbox = keeping(&database, 3).await;
        let mut tx = on_kept_connection(inbox.store(), "DO 0").await;
        assert!(inbox.try_claim(&mut tx, id("a")).await.unwrap().is_new());
        lose_deadlock(&database, &mut tx).await;
        let _ = write_effect(&mut tx, "a").await;
        assert!(inbox.store().commit(tx).await.is_err());
        assert_eq!(database.counts().await, (0, 0));
    }
}

#[tokio::test]
async fn each_message_has_one_effect_among_copies_and_lost_connections() {
    for database in Database::both(1).await {
        let inbox = keeping(&database, 6).await;
        for number in 0..60 {
            let name = number.to_string();
            if number % 10 == 0 {
                let mut tx = on_kept_connection(inbox.store(), "DO 0").await;
                let kill = format!("KILL {}", text(&mut tx, "SELECT CONNECTION_ID()").await);
                inbox.store().commit(tx).await.unwrap();
                database.run(&kill).await;
            }
            assert_eq!(process(&inbox, &name).await.unwrap(), Outcome::Processed(()));
            assert!(matches!(process(&inbox, &name).await.unwrap(), Outcome::Duplicate(_)));
        }
        assert_eq!(database.counts().await, (60, 60));
    }
}

#[tokio::test]
async fn connection_is_kept_although_the_server_chains_transactions() {
    let database = Database::new(1).await;
    let inbox = keeping(&database, 3).await;
    let mut tx = on_kept_connection(inbox.store(), "SET completion_type = 'CHAIN'").await;
    assert_eq!(text(&mut tx, SETTINGS).await, "0 5 5");
}

#[tokio::test]
async fn last_connection_of_a_pool_is_not_kept() {
    let inbox = keeping(&Database::new(1).await, 1).await;
    assert!(!follow(inbox.store(), "DO 0").await.1);
}

#[tokio::test]
async fn busy_connection_returns_to_the_pool_now_and_then() {
    let inbox = keeping(&Database::new(1).await, 3).await;
    assert!(!follow(inbox.store(), "DO SLEEP(0.11)").await.1);
}

#[tokio::test]
async fn connection_does_not_pass_to_the_store_of_another_database() {
    let (ours, theirs) = (Database::new(1).await, Database::new(1).await);
    let (inbox, other) = (keeping(&ours, 3).await, keeping(&theirs, 3).await);
    let foreign = on_kept_connection(other.store(), "DO 0").await;
    inbox.store().commit(foreign).await.unwrap();
    assert_eq!(process(&inbox, "a").await.unwrap(), Outcome::Processed(()));
    assert_eq!((ours.counts().await, theirs.counts().await), ((1, 1), (0, 0)));
}
