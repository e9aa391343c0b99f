//! Gives each test its own schema on a shared server.

pub(crate) use inbox_postgres::sqlx::postgres::{PgConnectOptions as Options, PgPoolOptions as PoolOptions};
pub(crate) use inbox_postgres::sqlx::{self, PgPool as Pool};
pub(crate) use inbox_postgres::{Builder, PostgresTx};
pub(crate) use inbox_test_servers::Postgres as Server;
use inbox_test_servers::{postgres_url, unique_name};
use inbox_test_support::eventually;

pub(crate) use crate::sql::{id, ids, pool, process, proxy};
use crate::support::fixture::url_of;

use crate::sql::cancel::Promise;

pub(crate) type Store = inbox_postgres::PostgresInbox;

pub(crate) const ENQUEUE_ROUND_TRIPS: usize = 1;

/// Counts the inserts of pending messages that wait for another transaction.
pub(crate) const WAITING_PARKS: &str = "SELECT count(*) FROM pg_locks waiting JOIN pg_locks held USING (pid) \
    WHERE NOT waiting.granted AND held.relation = 'inbox_pending'::regclass AND held.mode = 'RowExclusiveLock'";

/// Counts the statements that wait after they have begun to write records.
pub(crate) const WAITING_CLAIMS: &str = "SELECT count(*) FROM pg_locks waiting JOIN pg_locks held USING (pid) \
    WHERE NOT waiting.granted AND held.relation = 'inbox_events'::regclass AND held.mode = 'RowExclusiveLock'";

/// How the payload `zzzz` appears in the request that enqueues it.
pub(crate) const ENQUEUED_ZZZZ: &[u8] = b"zzzz";

/// Returns after how many seconds the server ends a silent transaction.
pub(crate) const IDLE_SECONDS: &str =
    "SELECT setting::bigint / 1000 FROM pg_settings WHERE name = 'idle_in_transaction_session_timeout'";

pub(crate) fn set_idle_seconds(seconds: i64) -> String {
    format!("SET idle_in_transaction_session_timeout = '{seconds}s'")
}

/// Lets a consumer batch per-message handlers on a test's own pool.
pub(crate) fn for_batches(builder: Builder) -> Builder {
    builder.reset_between_handlers("")
}

pub(crate) fn store_for_batches(pool: Pool) -> Store {
    for_batches(Store::builder(pool)).build().unwrap()
}

pub(crate) struct Database {
    pub(crate) schema: String,
    pub(crate) pool: Pool,
}

impl Database {
    /// Creates a schema with the table `effects (id text)`, and a pool of this size.
    pub(crate) async fn new(connections: u32) -> Self {
        Self::on(&postgres_url(), connections).await
    }

    pub(crate) async fn on(url: &str, connections: u32) -> Self {
        let schema = unique_name();
        let options = url.parse::<Options>().unwrap().options([("search_path", &schema)]);
        let database = Self {
            pool: pool(options, connections).await,
            schema,
        };
        let create = format!("CREATE SCHEMA {}; CREATE TABLE effects (id text)", database.schema);
        database.run(&create).await;
        database
    }

    /// Like [`new`](Self::new), but in a new database, for changes that other tests must not see. Also returns its URL.
    pub(crate) async fn isolated(connections: u32) -> (Self, String) {
        let operator = Self::new(1).await;
        let name = &operator.schema;
        operator
            .run(&format!("CREATE DATABASE {name} TEMPLATE template0"))
            .await;
        let url = format!("{}/{name}", postgres_url().rsplit_once('/').unwrap().0);
        (Self::on(&url, connections).await, url)
    }

    /// Creates the inbox's tables, and a role with the privileges that the guide lists. The role has the schema's name.
    /// Returns its URL on the shared server.
    pub(crate) async fn application(&self) -> String {
        self.inbox().await;
        let name = &self.schema;
        let create = format!(
            "CREATE ROLE {name} LOGIN PASSWORD '{name}'; GRANT USAGE ON SCHEMA {name} TO {name}; \
             GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA {name} TO {name}"
        );
        self.run(&create).await;
        url_of(name, &postgres_url())
    }

    /// Returns the setting with which a connection uses the tables of this database.
    pub(crate) fn search_path(&self) -> String {
        format!("search_path={}", self.schema)
    }

    /// Returns the statement after which a transaction uses the tables of this database.
    pub(crate) fn switch_sql(&self) -> String {
        format!("SET LOCAL search_path = {}", self.schema)
    }

    /// Opens another connection to this database.
    pub(crate) async fn observer(&self) -> Self {
        Self {
            schema: self.schema.clone(),
            pool: pool(self.options(), 1).await,
        }
    }

    /// Reads a number from the server's statistics, once they include the work of the pool's only connection.
    pub(crate) async fn statistic(&self, sql: &str) -> i64 {
        const MARKS: &str = "SELECT pg_stat_get_tuples_inserted('marks'::regclass)";
        let can_flush = self.number("SELECT count(*) FROM pg_proc WHERE proname = 'pg_stat_force_next_flush'");
        if can_flush.await == 1 {
            self.run("SELECT pg_stat_force_next_flush()").await;
            return self.number(sql).await;
        }
        // Before PostgreSQL 15, a connection reports twice per second. When a second report arrives, the first is
        // whole.
        for _ in 0..2 {
            self.run("CREATE TABLE IF NOT EXISTS marks ()").await;
            let before = self.number("SELECT count(*) FROM marks").await;
            eventually("the statistics arrive", async || {
                self.run("INSERT INTO marks DEFAULT VALUES").await;
                self.number(MARKS).await > before
            })
            .await;
        }
        self.number(sql).await
    }

    pub(crate) async fn open_transactions(&self) -> i64 {
        let count =
            "SELECT count(*) FROM pg_locks WHERE relation = 'inbox_events'::regclass AND mode = 'RowExclusiveLock'";
        self.number(count).await
    }
}

pub(crate) async fn write_effect(tx: &mut PostgresTx, name: &str) -> sqlx::Result<()> {
    let insert = sqlx::query("INSERT INTO effects VALUES ($1)").bind(name.to_owned());
    insert.execute(&mut **tx).await.map(drop)
}

/// A cursor makes the commit fail.
pub(crate) const AFTER_CANCELLATION: Promise = Promise::CommitFails;
