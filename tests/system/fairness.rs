//! Runs the scenarios of `support/fairness.rs` on real stores.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use inbox::sqlite::SqliteInbox;
use inbox::{Inbox, Result, Transactions, Upkeep};
use inbox_core::store::internal::{Call, Hook, Hooked};
use inbox_system_tests::fairness;

async fn ready<S: Transactions + Upkeep>(store: S) -> Inbox<S> {
    let inbox = Inbox::new(store, "any").unwrap();
    inbox.setup().await.unwrap();
    inbox
}

/// Defines a test for each scenario, in a module that has the functions `start` and `connect`.
#[cfg(any(feature = "postgres", feature = "redis"))]
macro_rules! scenarios {
    () => {
        scenarios!(
            slow_tenant_leaves_workers_to_the_others,
            retries_on_a_limited_route_keep_their_tenants,
            skipped_jobs_keep_their_tenants,
            unlimited_part_of_a_split_route_is_not_throttled,
            versions_do_not_pass_a_split_backlog_back_and_forth,
            short_lived_processes_serve_different_tenants,
            urgent_job_passes_the_jobs_that_were_read_ahead,
            job_that_runs_alone_is_the_only_leased_one,
            lone_tenant_without_a_limit_uses_every_worker,
            tenant_limit_holds_and_spares_jobs_without_a_tenant
        );

        #[tokio::test(flavor = "multi_thread")]
        async fn tenant_at_its_limit_with_100_000_jobs_delays_nobody() {
            let server = start();
            super::fairness::tenant_at_its_limit_delays_nobody(&connect(server.port()).await, 100_000).await;
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn tenants_at_most_double_the_requests() {
            let server = start();
            let proxy = inbox_test_servers::Proxy::before("127.0.0.1", server.port());
            let (inbox, total) = (connect(proxy.port()).await, std::cell::Cell::new(0));
            let round_trips = async || {
                total.set(total.get() + proxy.round_trips());
                total.get()
            };
            super::fairness::tenants_at_most_double_the_requests(&inbox, round_trips).await;
        }
    };
    ($($name:ident),+) => {$(
        #[tokio::test(flavor = "multi_thread")]
        async fn $name() {
            let server = start();
            super::fairness::$name(&connect(server.port()).await).await;
        }
    )+};
}

#[cfg(feature = "postgres")]
mod on_postgres {
    use inbox::Inbox;
    use inbox::postgres::PostgresInbox;
    use inbox_test_servers::Postgres;

    fn start() -> Postgres {
        Postgres::start()
    }

    async fn connect(port: u16) -> Inbox<PostgresInbox> {
        let url = format!("postgres://postgres@127.0.0.1:{port}/postgres");
        super::ready(PostgresInbox::connect(&url).await.unwrap()).await
    }

    scenarios!();
}

#[cfg(feature = "redis")]
mod on_redis {
    use inbox::Inbox;
    use inbox::redis::RedisInbox;
    use inbox_test_servers::Redis;

    fn start() -> Redis {
        Redis::start(&Redis::DURABLE)
    }

    async fn connect(port: u16) -> Inbox<RedisInbox> {
        let url = format!("redis://127.0.0.1:{port}/");
        super::ready(RedisInbox::builder().connect(&*url).await.unwrap()).await
    }

    scenarios!();
}

/// Counts statements, because the store sends many of them in one round trip.
#[cfg(feature = "mysql")]
#[tokio::test(flavor = "multi_thread")]
async fn tenants_at_most_double_the_requests_on_mysql() {
    let server = inbox_test_servers::MySql::start();
    let pool = sqlx::MySqlPool::connect(&server.url()).await.unwrap();
    let inbox = ready(inbox::mysql::MySqlInbox::new(pool.clone())).await;
    let statements = async || {
        let status = sqlx::query_as::<_, (String, String)>("SHOW GLOBAL STATUS LIKE 'Questions'");
        status.fetch_one(&pool).await.unwrap().1.parse().unwrap()
    };
    fairness::tenants_at_most_double_the_requests(&inbox, statements).await;
}

/// Counts the calls of the store, because SQLite has no server.
#[tokio::test(flavor = "multi_thread")]
async fn tenants_at_most_double_the_requests_on_sqlite() {
    struct Calls(Arc<AtomicUsize>);

    impl<S: Sync> Hook<S> for Calls {
        async fn around<T: Send>(&self, _: &S, _: Call, work: impl Future<Output = Result<T>> + Send) -> Result<T> {
            self.0.fetch_add(1, Relaxed);
            work.await
        }
    }

    let (folder, calls) = (tempfile::tempdir().unwrap(), Arc::default());
    let store = SqliteInbox::open(folder.path().join("jobs.db")).await.unwrap();
    let hook = Calls(Arc::clone(&calls));
    let inbox = ready(Hooked { store, hook }).await;
    fairness::tenants_at_most_double_the_requests(&inbox, async || calls.load(Relaxed)).await;
}
