//! The SQL databases, each with a handwritten purge.

use std::time::Duration;

use inbox::mysql::MySqlInbox;
use inbox::postgres::PostgresInbox;
use inbox::sqlite::SqliteInbox;
use inbox::uuid::Uuid;
use inbox::{Inbox, Transactions, Upkeep};
use inbox_test_servers::unique_name;
use sqlx::{AssertSqlSafe, MySqlPool, PgPool};
use tempfile::TempDir;

use crate::Result;

pub(crate) struct Table<S> {
    pub(crate) inbox: Inbox<S>,
    name: String,
}

impl<S> Table<S> {
    /// Like the library, it keeps the records of pending messages. But it is one transaction of any size, and waits for locks.
    fn delete(&self, cutoff: &str) -> String {
        let name = &self.name;
        format!(
            "DELETE FROM {name} WHERE consumer_group = 'billing' AND processed_at < {cutoff} AND NOT EXISTS (
                 SELECT 1 FROM {name}_pending p WHERE p.event_id = {name}.event_id AND p.consumer_group = 'billing')"
        )
    }
}

pub(crate) trait Database {
    type Store: Transactions + Upkeep;

    async fn store(&self, table: &str) -> inbox::Result<Self::Store>;

    /// Returns the number of changed rows.
    async fn execute(&self, store: &Self::Store, sql: String) -> Result<u64>;

    fn seconds_ago(seconds: u64) -> String;

    async fn create(&self) -> Result<Table<Self::Store>> {
        let name = unique_name();
        let inbox = Inbox::new(self.store(&name).await?, "billing")?;
        inbox.setup().await?;
        Ok(Table { inbox, name })
    }

    async fn delete_by_hand(&self, table: &Table<Self::Store>, age: Duration) -> Result<u64> {
        self.execute(table.inbox.store(), table.delete(&Self::seconds_ago(age.as_secs())))
            .await
    }

    /// Keeps the server's cleaning of this table out of the next run.
    async fn remove(&self, table: Table<Self::Store>) -> Result {
        self.execute(table.inbox.store(), format!("DROP TABLE {}", table.name))
            .await
            .map(drop)
    }
}

pub(crate) struct Sqlite(TempDir);

impl Sqlite {
    pub(crate) fn start() -> Result<Self> {
        Ok(Self(tempfile::tempdir()?))
    }
}

impl Database for Sqlite {
    type Store = SqliteInbox;

    async fn store(&self, table: &str) -> inbox::Result<SqliteInbox> {
        SqliteInbox::builder()
            .table(table)
            .open(self.0.path().join(table))
            .await
    }

    async fn execute(&self, store: &SqliteInbox, sql: String) -> Result<u64> {
        let tx = store.begin().await?;
        let (changed, tx) = tokio::task::spawn_blocking(move || (tx.execute(&sql, []), tx)).await?;
        store.commit(tx).await?;
        Ok(changed?.try_into()?)
    }

    fn seconds_ago(seconds: u64) -> String {
        format!("(unixepoch('subsec') - {seconds}) * 1000")
    }
}

pub(crate) struct Postgres {
    pool: PgPool,
    _server: inbox_test_servers::Postgres,
}

impl Postgres {
    pub(crate) async fn start() -> Result<Self> {
        let server = inbox_test_servers::Postgres::start();
        Ok(Self {
            pool: PgPool::connect(&server.url()).await?,
            _server: server,
        })
    }

    /// Returns the number of new records.
    pub(crate) async fn claim_by_hand(&self, table: &Table<PostgresInbox>, mut ids: Vec<Uuid>) -> Result<u64> {
        ids.sort_unstable();
        let sql = format!(
            "INSERT INTO {} (event_id, consumer_group) SELECT unnest($1), 'billing' ON CONFLICT DO NOTHING",
            table.name
        );
        let mut tx = self.pool.begin().await?;
        let inserted = sqlx::query(AssertSqlSafe(sql)).bind(ids).execute(&mut *tx).await?;
        tx.commit().await?;
        Ok(inserted.rows_affected())
    }
}

impl Database for Postgres {
    type Store = PostgresInbox;

    async fn store(&self, table: &str) -> inbox::Result<PostgresInbox> {
        PostgresInbox::builder(self.pool.clone()).table(table).build()
    }

    async fn execute(&self, _: &PostgresInbox, sql: String) -> Result<u64> {
        Ok(sqlx::raw_sql(AssertSqlSafe(sql))
            .execute(&self.pool)
            .await?
            .rows_affected())
    }

    fn seconds_ago(seconds: u64) -> String {
        format!("(SELECT now() - interval '{seconds} seconds')")
    }
}

pub(crate) struct MariaDb {
    pool: MySqlPool,
    _server: inbox_test_servers::MySql,
}

impl MariaDb {
    pub(crate) async fn start(buffer_pool: &str) -> Result<Self> {
        let server = inbox_test_servers::MySql::start_with(&format!("innodb_buffer_pool_size = {buffer_pool}"));
        Ok(Self {
            pool: MySqlPool::connect(&server.url()).await?,
            _server: server,
        })
    }
}

impl Database for MariaDb {
    type Store = MySqlInbox;

    async fn store(&self, table: &str) -> inbox::Result<MySqlInbox> {
        MySqlInbox::builder(self.pool.clone()).table(table).build()
    }

    async fn execute(&self, _: &MySqlInbox, sql: String) -> Result<u64> {
        // Otherwise, it would lock the gaps into which the consumer inserts.
        let sql = format!("SET TRANSACTION ISOLATION LEVEL READ COMMITTED; {sql}");
        Ok(sqlx::raw_sql(AssertSqlSafe(sql))
            .execute(&self.pool)
            .await?
            .rows_affected())
    }

    fn seconds_ago(seconds: u64) -> String {
        format!("UTC_TIMESTAMP(6) - INTERVAL {seconds} SECOND")
    }
}
