//! Clients and connections that stay silent. MySQL shares further tests.

use std::time::Duration;

use inbox_core::{Inbox, Outcome, Transactions};
use inbox_postgres::PostgresInbox;
use inbox_test_servers::{PgBouncer, Postgres, postgres_url, with_address};
use inbox_test_support::eventually;

use crate::database::{Database, IDLE_SECONDS, id, pool, process, proxy};
use crate::sql::silence::assert_silent_connections_are_replaced;
use crate::support::driver::{Driver, Sqlx, for_each_driver};

const LIMIT: Duration = Duration::from_secs(3);

async fn assert_claim_is_freed<D: Driver>(store: PostgresInbox<D>, rival: &Inbox<PostgresInbox>, name: &str) {
    let inbox = Inbox::new(store.clone(), "billing").unwrap();
    let claim = Some((inbox.group(), id(name).into()));
    let (mut silent, is_new) = store.begin_limited(LIMIT, claim).await.unwrap();
    assert!(is_new || inbox.try_claim(&mut silent, id(name)).await.unwrap().is_new());
    store.keep_open(&mut silent).await.unwrap();
    assert_eq!(process(rival, name).await.unwrap(), Outcome::Processed(()));
    let error = store.commit(silent).await.unwrap_err();
    assert!(error.is_retryable(), "{error}");
}

async fn server_ends_a_silent_transaction<D: Driver>() {
    let database = Database::new(2).await;
    let rival = database.inbox().await;
    let pool = D::connect(&postgres_url(), &[database.search_path()], 2).await.unwrap();
    let used = PostgresInbox::new(pool.clone());
    used.ready().await.unwrap();
    let strict = PostgresInbox::builder(pool).strict_transactions(D::ALWAYS_CLOSES);
    tokio::join!(
        assert_claim_is_freed(used, &rival, "a"),
        assert_claim_is_freed(strict.build().unwrap(), &rival, "b"),
    );
}

for_each_driver!(server_ends_a_silent_transaction);

#[tokio::test]
async fn limit_works_through_a_pooler_and_reaches_no_other_client() {
    let database = Database::new(1).await;
    let rival = database.inbox().await;
    let bouncer = PgBouncer::before(database.options().get_host(), database.options().get_port(), 1, None);
    let pooled = Database {
        pool: pool(bouncer.url().parse().unwrap(), 1).await,
        schema: database.schema,
    };
    let inbox = pooled
        .inbox_with(|builder| builder.schema(&pooled.schema).prepared_statements(false))
        .await;
    assert_eq!(pooled.number(IDLE_SECONDS).await, 0);
    assert_claim_is_freed(inbox.store().clone(), &rival, "a").await;
}

/// Above READ COMMITTED, a transaction that begins early would miss the commit before it.
async fn transactions_begin_early_only_at_read_committed<D: Driver>() {
    let database = Database::new(1).await;
    let open = async |options: &[String]| PostgresInbox::new(D::connect(&postgres_url(), options, 1).await.unwrap());

    let serializable = open(&["default_transaction_isolation=serializable".into()]).await;
    let (tx, _) = serializable.begin_limited(20 * LIMIT, None).await.unwrap();
    serializable.rollback(tx).await.unwrap();
    assert!(!serializable.can_begin_early());

    let store = open(&[database.search_path()]).await;
    assert!(!store.can_begin_early(), "the level is still unknown");
    for name in ["first", "second"] {
        let (mut tx, _) = store.begin_limited(20 * LIMIT, None).await.unwrap();
        assert!(store.can_begin_early());
        database.run(&format!("INSERT INTO effects VALUES ('{name}')")).await;
        let fails_without_it = format!("SELECT 1 / count(*) FROM effects WHERE id = '{name}'");
        D::run(&mut tx, &fails_without_it).await.unwrap();
        store.rollback(tx).await.unwrap();
    }
}

for_each_driver!(transactions_begin_early_only_at_read_committed);

#[tokio::test]
async fn commit_may_wait_for_a_standby_beyond_the_limit() {
    let server = Postgres::start();
    let database = Database::on(&server.url(), 2).await;
    let inbox = database.inbox().await;
    let set_standbys = async |names: &str| {
        database
            .run(&format!("ALTER SYSTEM SET synchronous_standby_names = '{names}'"))
            .await;
        database.run("SELECT pg_reload_conf()").await;
    };
    set_standbys("missing").await;
    // The process for checkpoints tells the others of this setting.
    database.run("CHECKPOINT").await;
    let (mut tx, _) = inbox.store().begin_limited(LIMIT, None).await.unwrap();
    Sqlx::run(&mut tx, "INSERT INTO effects VALUES ('a')").await.unwrap();
    let (committed, ()) = tokio::join!(inbox.store().commit(tx), async {
        let waiting =
            "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND now() - query_start > '4s'";
        eventually("the commit has waited", async || database.number(waiting).await == 1).await;
        set_standbys("").await;
    });
    committed.unwrap();
}

#[tokio::test]
async fn pool_of_connect_replaces_silent_connections() {
    let database = Database::new(1).await;
    let (proxy, _) = proxy(&database);
    let url = with_address(&postgres_url(), ([127, 0, 0, 1], proxy.port()).into());
    let store = PostgresInbox::connect(&format!("{url}?options[search_path]={}", database.schema)).await;
    assert_silent_connections_are_replaced("`connect`", &database, &proxy, store.unwrap()).await;
}
