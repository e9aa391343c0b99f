//! A fixture that implements every method that the required rules need.

use std::net::{SocketAddr, ToSocketAddrs};
use std::time::Duration;

use custom_store::SqlInbox;
use inbox_conformance::{Fixture, async_trait};
use inbox_core::{BoxError, ConsumerGroup, Error, ErrorKind, Key, MessageId, Result, Transactions};
use inbox_test_servers::{postgres_url, unique_name};
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{AssertSqlSafe, PgExecutor, PgPool, Postgres, query, query_scalar, raw_sql};

pub(crate) type Tx = sqlx::Transaction<'static, Postgres>;

/// A new schema on a temporary server. On a server that outlives the tests, also drop the schema with the fixture.
pub(crate) struct Schema {
    options: PgConnectOptions,
    /// The fixture's own connections, which see only committed data.
    pub(crate) observer: PgPool,
}

pub(crate) fn failed(error: impl Into<BoxError>) -> Error {
    Error::new(ErrorKind::Store, "a statement of the test failed").with_source(error)
}

pub(crate) async fn execute(executor: impl PgExecutor<'_>, sql: &str) -> Result<()> {
    executor
        .execute(raw_sql(AssertSqlSafe(sql)))
        .await
        .map(drop)
        .map_err(failed)
}

fn pool(options: PgConnectOptions) -> PgPool {
    PgPoolOptions::new().max_connections(4).connect_lazy_with(options)
}

impl Schema {
    pub(crate) async fn new() -> Self {
        let name = unique_name();
        let options: PgConnectOptions = postgres_url().parse().unwrap();
        // The schema comes before `pg_catalog`, so the store calls our `clock_timestamp`, which tests can advance.
        let options = options.options([("search_path", format!("{name},pg_catalog"))]);
        let observer = pool(options.clone());
        let create = format!(
            "CREATE SCHEMA {name};
             CREATE TABLE effects (name text);
             CREATE TABLE clock AS SELECT interval '0' AS ahead;
             CREATE FUNCTION clock_timestamp() RETURNS timestamptz LANGUAGE sql
                 AS 'SELECT pg_catalog.clock_timestamp() + ahead FROM clock'"
        );
        execute(&observer, &create).await.unwrap();
        Self { options, observer }
    }
}

#[async_trait]
impl Fixture for Schema {
    type Store = SqlInbox;

    async fn connect(&self) -> Result<SqlInbox> {
        SqlInbox::new(pool(self.options.clone()), "inbox")
    }

    async fn write_effect(&self, _: &SqlInbox, tx: &mut Tx, name: &str) -> Result<()> {
        let insert = query("INSERT INTO effects VALUES ($1)").bind(name);
        insert.execute(&mut **tx).await.map(drop).map_err(failed)
    }

    async fn count_effects(&self, name: &str) -> Result<u64> {
        let count = query_scalar("SELECT count(*) FROM effects WHERE name = $1").bind(name);
        count
            .fetch_one(&self.observer)
            .await
            .map(i64::unsigned_abs)
            .map_err(failed)
    }

    async fn fail_statement(&self, _: &SqlInbox, tx: &mut Tx) -> Result<bool> {
        Ok(execute(&mut **tx, "SELECT 1 / 0").await.is_err())
    }

    async fn end_in_handler(&self, _: &SqlInbox, tx: &mut Tx) -> Result<bool> {
        execute(&mut **tx, "COMMIT").await?;
        Ok(true)
    }

    fn server_address(&self) -> Option<SocketAddr> {
        let server = (self.options.get_host(), self.options.get_port());
        server.to_socket_addrs().unwrap().next()
    }

    async fn connect_through(&self, proxy: SocketAddr) -> Result<SqlInbox> {
        let options = self.options.clone().host(&proxy.ip().to_string()).port(proxy.port());
        SqlInbox::new(pool(options), "inbox")
    }

    async fn advance_clock(&self, _: &SqlInbox, by: Duration) -> Result<()> {
        let update = query("UPDATE clock SET ahead = ahead + $1 * interval '1 second'").bind(by.as_secs_f64());
        update.execute(&self.observer).await.map(drop).map_err(failed)
    }

    fn isolation_levels(&self) -> Vec<String> {
        vec!["READ COMMITTED".into(), "REPEATABLE READ".into(), "SERIALIZABLE".into()]
    }

    async fn begin_at(&self, store: &SqlInbox, level: &str) -> Result<Tx> {
        let mut tx = store.begin().await?;
        // The level can only be set before the first savepoint, so start over and recreate the store's savepoint.
        let restart = format!("ROLLBACK AND CHAIN; SET TRANSACTION ISOLATION LEVEL {level}; SAVEPOINT inbox");
        execute(&mut *tx, &restart).await?;
        Ok(tx)
    }

    /// Creates the table as the store's first release did. Keep this statement unchanged when the schema evolves.
    async fn make_older(&self) -> Result<Option<Key>> {
        let create = "CREATE TABLE inbox (
                          consumer_group text COLLATE \"C\", id bytea, fingerprint bytea, claimed_at bigint NOT NULL,
                          PRIMARY KEY (consumer_group, id), UNIQUE (claimed_at, consumer_group, id)
                      )";
        execute(&self.observer, create).await?;
        let id = MessageId::new("order-1")?;
        let insert = query("INSERT INTO inbox VALUES ('billing', $1, NULL, 0)").bind(*id.as_bytes());
        insert.execute(&self.observer).await.map_err(failed)?;
        Ok(Some(Key::new(ConsumerGroup::new("billing")?, id)))
    }

    async fn connect_named(&self, name: &str) -> Option<Result<SqlInbox>> {
        Some(SqlInbox::new(pool(self.options.clone()), name))
    }
}
