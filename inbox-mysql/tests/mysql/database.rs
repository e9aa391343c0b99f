//! Gives each test its own database on a shared server.

use std::sync::LazyLock;

use inbox_core::Health;
pub(crate) use inbox_mysql::sqlx::mysql::{MySqlConnectOptions as Options, MySqlPoolOptions as PoolOptions};
pub(crate) use inbox_mysql::sqlx::{self, MySqlPool as Pool};
pub(crate) use inbox_mysql::{Builder, MySqlInbox as Store, MySqlTx};
pub(crate) use inbox_test_servers::MySql as Server;
use inbox_test_servers::{mysql_url, unique_name};
use sqlx::mysql::MySqlSslMode;
use sqlx::{AssertSqlSafe, Row, raw_sql};
use tokio::sync::{Mutex, MutexGuard};

pub(crate) use crate::sql::{id, ids, pool, process, proxy};

use crate::sql::cancel::Promise;

pub(crate) static WITHOUT_BINARY_LOG: LazyLock<Server> = LazyLock::new(Server::start_without_binary_log);

/// Batches need no option on this store.
pub(crate) const fn for_batches(builder: Builder) -> Builder {
    builder
}

pub(crate) const ENQUEUE_ROUND_TRIPS: usize = 4;

/// Counts the inserts of pending messages that have not ended.
pub(crate) const WAITING_PARKS: &str = "SELECT COUNT(*) FROM information_schema.processlist \
    WHERE db = DATABASE() AND command IN ('Query', 'Execute') AND info LIKE 'INSERT%payload%'";

/// Counts the statements that are writing records.
pub(crate) const WAITING_CLAIMS: &str = "SELECT COUNT(*) FROM information_schema.processlist \
    WHERE db = DATABASE() AND command IN ('Query', 'Execute') AND info LIKE 'INSERT%inbox_events%'";

/// How the payload `zzzz` appears in the request that enqueues it.
pub(crate) const ENQUEUED_ZZZZ: &[u8] = b"7a7a7a7a";

/// Returns after how many seconds the server ends a silent transaction.
pub(crate) const IDLE_SECONDS: &str = "SELECT COALESCE(/*M! NULLIF(@@idle_transaction_timeout, 0), */ @@wait_timeout)";

pub(crate) fn set_idle_seconds(seconds: i64) -> String {
    format!("SET wait_timeout = {seconds} /*M! , idle_transaction_timeout = {seconds} */")
}

pub(crate) struct Database {
    pub(crate) name: String,
    pub(crate) pool: Pool,
}

impl Database {
    /// Creates a database with the table `effects (id VARCHAR(64))`, and a pool of this size.
    pub(crate) async fn new(connections: u32) -> Self {
        Self::on(&mysql_url(), connections).await
    }

    /// Like [`new`](Self::new), but on a server without a binary log. If it is MariaDB, the store uses XA, so handlers
    /// cannot end their transaction.
    pub(crate) async fn without_binary_log(connections: u32) -> Self {
        Self::on(&WITHOUT_BINARY_LOG.url(), connections).await
    }

    /// Creates a database with one connection, for a test that [counts rows](Self::rows_read). No other test uses its server
    /// while the guard lives, because any older transaction there keeps deleted index entries readable.
    pub(crate) async fn alone() -> (Self, MutexGuard<'static, ()>) {
        static SERVER: LazyLock<Server> = LazyLock::new(Server::start);
        static TURN: Mutex<()> = Mutex::const_new(());
        let turn = TURN.lock().await;
        (Self::on(&SERVER.url(), 1).await, turn)
    }

    /// Creates a database on each kind of server.
    pub(crate) async fn both(connections: u32) -> [Self; 2] {
        [
            Self::new(connections).await,
            Self::without_binary_log(connections).await,
        ]
    }

    pub(crate) async fn on(url: &str, connections: u32) -> Self {
        let (name, options) = (unique_name(), url.parse::<Options>().unwrap());
        // Some tests have a proxy read the statements.
        let options = options.ssl_mode(MySqlSslMode::Disabled);
        let create = format!("CREATE DATABASE {name}; CREATE TABLE {name}.effects (id VARCHAR(64))");
        let server = pool(options.clone(), 1).await;
        raw_sql(AssertSqlSafe(create)).execute(&server).await.unwrap();
        Self {
            pool: pool(options.database(&name), connections).await,
            name,
        }
    }

    /// Returns the statement after which a transaction uses the tables of this database.
    pub(crate) fn switch_sql(&self) -> String {
        format!("USE {}", self.name)
    }

    /// Opens another connection to this database.
    pub(crate) async fn observer(&self) -> Self {
        Self {
            name: self.name.clone(),
            pool: pool(self.options(), 1).await,
        }
    }

    pub(crate) async fn is_mariadb(&self) -> bool {
        self.number("SELECT VERSION() LIKE '%MariaDB%'").await == 1
    }

    /// Returns how many rows the pool's only connection has read. Use it [alone](Self::alone).
    pub(crate) async fn rows_read(&self) -> u64 {
        let show = "SHOW SESSION STATUS WHERE variable_name LIKE 'Handler_read%' OR variable_name LIKE '%icp_att%'";
        let counters = raw_sql(show).fetch_all(&self.pool).await.unwrap();
        counters.iter().map(|row| row.get_unchecked::<u64, _>(1)).sum()
    }

    /// Returns how many statements the pool's only connection has sent.
    pub(crate) async fn statements(&self) -> u64 {
        let counter = raw_sql("SHOW SESSION STATUS LIKE 'Questions'")
            .fetch_one(&self.pool)
            .await;
        counter.unwrap().get_unchecked(1)
    }

    /// Creates a user who may read and write these tables, and returns its name.
    pub(crate) async fn create_user(&self, tables: &[&str]) -> String {
        // MySQL allows 32 characters.
        let user = format!("u{}", &self.name[self.name.len() - 20..]);
        self.run(&format!("CREATE USER {user}")).await;
        for table in tables {
            self.run(&format!("GRANT SELECT, INSERT, UPDATE, DELETE ON {table} TO {user}"))
                .await;
        }
        user
    }

    pub(crate) async fn open_transactions(&self) -> i64 {
        let count = "SELECT COUNT(*) FROM information_schema.innodb_trx JOIN information_schema.processlist \
                     ON id = trx_mysql_thread_id WHERE db = DATABASE()";
        self.number(count).await
    }
}

pub(crate) async fn write_effect(tx: &mut MySqlTx, name: &str) -> sqlx::Result<()> {
    let insert = sqlx::query("INSERT INTO effects VALUES (?)").bind(name.to_owned());
    insert.execute(&mut **tx).await.map(drop)
}

#[track_caller]
pub(crate) fn assert_nothing_to_fix(health: &Health) {
    assert!(health.findings().is_empty(), "{health}");
}

/// Neither the server nor sqlx can mark a transaction as failed.
pub(crate) const AFTER_CANCELLATION: Promise = Promise::Warning;
