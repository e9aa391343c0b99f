//! Handlers that end their transaction, hang, or occupy the pool: with each driver, and through PgBouncer.

use std::time::Duration;

use inbox_core::{
    Acquired, BoxError, Delivery, EarlyEnd, Enqueued, ErrorKind, Inbox, NewMessage, Outcome, Pending, PendingState,
    RetryPolicy, Transactions, for_consumers,
};
use inbox_postgres::{PostgresInbox, PostgresTx};
use inbox_test_servers::PgBouncer;
use inbox_test_support::{OneMessage, eventually};

use crate::database::{Database, id, ids, process};
use crate::sql::lease;
use crate::support::driver::Driver;

const EFFECT: &str = "INSERT INTO effects VALUES ('a')";

#[derive(Clone, Copy, PartialEq)]
enum Route {
    Direct,
    PgBouncer,
}

/// An inbox whose pool has a single connection of an ordinary role, and the database as others see it.
struct Scene<D: Driver> {
    inbox: Inbox<PostgresInbox<D>>,
    database: Database,
    _pooler: Option<PgBouncer>,
}

impl<D: Driver> Scene<D> {
    async fn new(route: Route) -> Self {
        let database = Database::new(2).await;
        let url = database.application().await;
        let (server, search_path) = (database.options(), database.search_path());
        let first = format!("SET {search_path}");
        let pooler = (route == Route::PgBouncer)
            .then(|| PgBouncer::as_role(&database.schema, server.get_host(), server.get_port(), 3, Some(&first)));
        let pool = match &pooler {
            Some(pooler) => D::connect(&pooler.url(), &[], 1).await,
            None => D::connect(&url, &[search_path], 1).await,
        };
        let store = PostgresInbox::builder(pool.unwrap()).prepared_statements(route == Route::Direct);
        let inbox = Inbox::new(store.build().unwrap(), "billing").unwrap();
        inbox.setup().await.unwrap();
        Self {
            inbox: inbox.with_retry(RetryPolicy::never()),
            database,
            _pooler: pooler,
        }
    }

    async fn claim(&self, name: &str) -> PostgresTx<D> {
        let mut tx = self.inbox.store().begin().await.unwrap();
        let claims = self.inbox.try_claim_batch(&mut tx, &ids(name, 2)).await.unwrap();
        assert!(claims.into_iter().all(|claim| claim.unwrap().is_new()));
        tx
    }

    /// Starts a statement that takes an hour, and drops its future as a timeout does.
    async fn hang(&self, tx: &mut PostgresTx<D>) {
        let sleep = format!("SELECT pg_sleep(3600) AS {}", self.database.schema);
        tokio::select! {
            ended = D::run(tx, &sleep) => panic!("{ended:?}"),
            () = eventually("the statement runs", async || self.is_hanging().await) => {}
        }
    }

    async fn is_hanging(&self) -> bool {
        let name = &self.database.schema;
        let count =
            format!("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND query LIKE '%{name}'");
        self.database.number(&count).await > 0
    }
}

/// A failed statement frees the claim, and another consumer processes the message before the handler returns.
async fn record_of_another_consumer_is_no_proof_of_a_commit<D: Driver>(scene: Scene<D>) {
    let other = scene.database.inbox().await;
    for (sql, end) in [
        ("SELECT 1 / 0", EarlyEnd::RolledBack),
        ("ROLLBACK", EarlyEnd::PartlyRolledBack),
    ] {
        let outcome = scene.inbox.process(id(sql), async |tx| {
            D::run(tx, EFFECT).await?;
            let _ = D::run(tx, sql).await;
            assert_eq!(process(&other, sql).await?, Outcome::Processed(()));
            Ok::<_, BoxError>(())
        });
        let error = outcome.await.unwrap_err();
        assert_eq!(error.early_end(), Some(end), "{sql}: {error}");
    }
    assert_eq!(scene.database.counts().await, (2, 2));
}

/// A handler can commit only after it has closed the guard.
async fn early_end_says_what_is_stored<D: Driver>(scene: Scene<D>) {
    let store = scene.inbox.store();
    for (sql, expected, effects) in [
        ("CLOSE ALL; COMMIT", EarlyEnd::Committed, 2),
        ("CLOSE ALL; COMMIT; BEGIN", EarlyEnd::PartlyCommitted, 1),
        ("CLOSE ALL; COMMIT; BEGIN; SELECT 1 / 0", EarlyEnd::PartlyCommitted, 1),
        ("ROLLBACK", EarlyEnd::PartlyRolledBack, 1),
        ("ROLLBACK; BEGIN", EarlyEnd::RolledBack, 0),
    ] {
        for commits in [false, true] {
            scene
                .database
                .run("DELETE FROM effects; DELETE FROM inbox_events")
                .await;
            let mut tx = store.begin().await.unwrap();
            assert!(scene.inbox.try_claim(&mut tx, id("a")).await.unwrap().is_new());
            for statement in [EFFECT, sql, EFFECT] {
                let _ = D::run(&mut tx, statement).await;
            }
            let end = if commits { store.commit(tx) } else { store.rollback(tx) };
            let error = end.await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::TransactionEnded, "{sql}, {commits}: {error}");
            assert_eq!(error.early_end(), Some(expected), "{sql}, {commits}");
            assert_eq!(scene.database.counts().await.1, effects, "{sql}, {commits}");
        }
    }
}

/// Nothing is stored before the store ends the transaction, so a crash at that moment loses nothing.
async fn commit_stores_nothing<D: Driver>(scene: Scene<D>) {
    let (store, other) = (scene.inbox.store(), scene.database.inbox().await);
    let mut retries = Vec::new();
    for id in [id("x"), id("y")] {
        retries.push(Delivery::new(id).with_lease(lease(&other, id).await));
    }
    for batch in [
        ids("a", 1),
        vec![retries[0]],
        ids("a", 2),
        vec![retries[0], id("a").into()],
        retries,
    ] {
        let (mut tx, _) = for_consumers::begin(&scene.inbox, &batch).await.unwrap();
        D::run(&mut tx, EFFECT).await.unwrap();
        D::run(&mut tx, "COMMIT").await.unwrap_err();
        D::run(&mut tx, EFFECT).await.unwrap_err();
        assert_eq!(scene.database.counts().await, (2, 0));
        assert_eq!(other.count_pending().await.unwrap().running, 2);
        let error = store.commit(tx).await.unwrap_err();
        assert!(
            error.is_retryable() && error.to_string().contains("sends COMMIT"),
            "{error}"
        );
    }
}

async fn handler_enqueues_after_it_has_changed_the_search_path<D: Driver>(scene: Scene<D>) {
    let outcome = scene.inbox.process(id("a"), async |tx| {
        D::run(tx, "SET LOCAL search_path = pg_catalog").await?;
        Ok::<_, BoxError>(scene.inbox.enqueue(tx, NewMessage::new("b", "")?).await?)
    });
    assert_eq!(outcome.await.unwrap(), Outcome::Processed(Enqueued::New));
    assert_eq!(scene.inbox.count_pending().await.unwrap().waiting, 1);
}

async fn early_commit_is_proven_for_single_messages_and_retries<D: Driver>(scene: Scene<D>) {
    let (inbox, store) = (&scene.inbox, scene.inbox.store());
    let single = inbox
        .process(id("a"), async |tx| D::run(tx, "CLOSE ALL; COMMIT").await)
        .await;
    assert_eq!(single.unwrap_err().early_end(), Some(EarlyEnd::Committed));

    let token = lease(&scene.database.inbox().await, id("b")).await;
    let mut tx = store.begin().await.unwrap();
    let settled = store.settle(&mut tx, &inbox.key(id("b")), token).await;
    assert_eq!(settled.unwrap(), Some(PendingState::Running));
    D::run(&mut tx, "CLOSE ALL; COMMIT").await.unwrap();
    assert_eq!(
        store.rollback(tx).await.unwrap_err().early_end(),
        Some(EarlyEnd::Committed)
    );
}

async fn rollback_and_drop_stop_a_running_statement<D: Driver>(scene: Scene<D>) {
    let mut tx = scene.claim("a").await;
    scene.hang(&mut tx).await;
    let rollback = tokio::time::timeout(Duration::from_mins(1), scene.inbox.store().rollback(tx));
    rollback.await.unwrap().unwrap();

    let mut tx = scene.claim("a").await;
    scene.hang(&mut tx).await;
    drop(tx);
    eventually("the statement ends", async || !scene.is_hanging().await).await;
    scene.claim("a").await;
}

async fn renewal_does_not_wait_for_the_pool<D: Driver>(scene: Scene<D>) {
    let (store, key) = (scene.inbox.store(), scene.inbox.key(id("a")));
    let Acquired::Leased(lease) = store.acquire(&key, Duration::ZERO).await.unwrap() else {
        panic!("not leased");
    };
    let _only_connection = store.begin().await.unwrap();
    assert!(store.renew(&key, lease.token, Duration::from_hours(2)).await.unwrap());
    assert!(!store.renew(&key, lease.token + 1, Duration::ZERO).await.unwrap());
    let renewed = "SELECT count(*) FROM inbox_pending WHERE available_at > now() + interval '1 hour'";
    assert_eq!(scene.database.number(renewed).await, 1);
}

/// deadpool has no way to run its hooks on a connection outside the pool.
#[cfg(feature = "tokio-postgres")]
#[tokio::test]
async fn spare_connection_finds_tables_that_a_hook_of_the_pool_selects() {
    use inbox_postgres::deadpool_postgres::{Hook, HookError, Manager, Pool};
    use inbox_test_servers::postgres_url;

    let database = Database::new(1).await;
    database.inbox().await;
    let set = format!("SET search_path = {}", database.schema);
    let hook = Hook::async_fn(move |client, _| {
        let set = set.clone();
        Box::pin(async move { client.batch_execute(&set).await.map_err(HookError::Backend) })
    });
    let manager = Manager::new(postgres_url().parse().unwrap(), inbox_postgres::tokio_postgres::NoTls);
    let pool = Pool::builder(manager).max_size(1).post_create(hook).build().unwrap();
    let inbox = Inbox::new(PostgresInbox::new(pool), "billing").unwrap();
    renewal_does_not_wait_for_the_pool(Scene {
        inbox,
        database,
        _pooler: None,
    })
    .await;
}

macro_rules! tests {
    ($module:ident, $driver:ident, $route:ident) => {
        tests!(
            $module, $driver, $route:
            record_of_another_consumer_is_no_proof_of_a_commit,
            early_end_says_what_is_stored,
            commit_stores_nothing,
            handler_enqueues_after_it_has_changed_the_search_path,
            early_commit_is_proven_for_single_messages_and_retries,
            rollback_and_drop_stop_a_running_statement,
            renewal_does_not_wait_for_the_pool
        );
    };
    ($module:ident, $driver:ident, $route:ident: $($test:ident),*) => {
        mod $module {$(
            #[tokio::test]
            async fn $test() {
                let scene = super::Scene::<crate::support::driver::$driver>::new(super::Route::$route).await;
                super::$test(scene).await;
            }
        )*}
    };
}

tests!(sqlx, Sqlx, Direct);
tests!(sqlx_through_pgbouncer, Sqlx, PgBouncer);
#[cfg(feature = "sqlx-0_8")]
tests!(sqlx_0_8, OlderSqlx, Direct);
#[cfg(feature = "sqlx-0_8")]
tests!(sqlx_0_8_through_pgbouncer, OlderSqlx, PgBouncer);
#[cfg(feature = "tokio-postgres")]
tests!(tokio_postgres, TokioPostgres, Direct);
#[cfg(feature = "tokio-postgres")]
tests!(tokio_postgres_through_pgbouncer, TokioPostgres, PgBouncer);
#[cfg(feature = "sea-orm")]
tests!(sea_orm, SeaOrm, Direct);
#[cfg(feature = "diesel-async")]
tests!(diesel_async, DieselAsync, Direct);
