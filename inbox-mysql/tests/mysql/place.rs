//! The fixture for the conformance suite, on one server or on several nodes.

use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use inbox_conformance::{Fixture, Law};
use inbox_core::{ConsumerGroup, Error, ErrorKind, Key, MessageId, Result, Transactions, async_trait};
use inbox_mysql::{MySqlInbox, MySqlTx, sqlx};
use inbox_test_servers::unique_name;
use sqlx::mysql::{MySqlConnectOptions, MySqlPoolOptions};
use sqlx::{AssertSqlSafe, Connection, MySqlConnection, MySqlPool, Row, raw_sql};

/// A new database with the table `effects`. Each store connects to the next node.
pub(crate) struct Place {
    pub(crate) nodes: Vec<MySqlConnectOptions>,
    stores: AtomicUsize,
    /// Reads in the store's transactions, because these see what all nodes have committed.
    observer: MySqlInbox,
    /// How far the server's clock is ahead, in microseconds.
    ahead: Arc<AtomicU64>,
    /// Whether the store uses XA transactions on this server. Only the store can end those.
    uses_xa: bool,
}

fn failed(error: sqlx::Error) -> Error {
    Error::new(ErrorKind::Store, "the fixture's statement failed").with_source(error)
}

/// Sets the time that the server uses in statements of this connection.
async fn set_clock(connection: &mut MySqlConnection, ahead: u64) -> sqlx::Result<()> {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap() + Duration::from_micros(ahead);
    let sql = format!("SET timestamp = {}.{:06}", now.as_secs(), now.subsec_micros());
    raw_sql(AssertSqlSafe(sql)).execute(connection).await.map(drop)
}

async fn uses_xa(url: &str) -> bool {
    let mut connection = MySqlConnection::connect(url).await.unwrap();
    let ask = raw_sql("SELECT 0 /*M! OR NOT (@@log_bin OR @@wsrep_on) */");
    ask.fetch_one(&mut connection).await.unwrap().get_unchecked(0)
}

impl Place {
    pub(crate) async fn on(urls: &[String]) -> Self {
        let name = unique_name();
        let mut nodes = Vec::new();
        for url in urls {
            // This also waits until the node has the database.
            let create = format!(
                "CREATE DATABASE IF NOT EXISTS {name}; \
                 CREATE TABLE IF NOT EXISTS {name}.effects (number SERIAL PRIMARY KEY, id VARCHAR(64))"
            );
            let mut conn = MySqlConnection::connect(url).await.unwrap();
            raw_sql(AssertSqlSafe(create)).execute(&mut conn).await.unwrap();
            nodes.push(url.parse::<MySqlConnectOptions>().unwrap().database(&name));
        }
        Self {
            observer: MySqlInbox::new(MySqlPool::connect_lazy_with(nodes[0].clone())),
            nodes,
            stores: AtomicUsize::new(0),
            ahead: Arc::default(),
            uses_xa: uses_xa(&urls[0]).await,
        }
    }

    async fn open(&self, table: &str) -> Result<MySqlInbox> {
        let node = self.stores.fetch_add(1, Ordering::SeqCst) % self.nodes.len();
        self.open_on(self.nodes[node].clone(), table).await
    }

    async fn open_on(&self, node: MySqlConnectOptions, table: &str) -> Result<MySqlInbox> {
        let (new, reused) = (Arc::clone(&self.ahead), Arc::clone(&self.ahead));
        let pool = MySqlPoolOptions::new()
            .max_connections(4)
            .after_connect(move |connection, _| {
                let ahead = new.load(Ordering::SeqCst);
                Box::pin(set_clock(connection, ahead))
            })
            .before_acquire(move |connection, _| {
                let ahead = reused.load(Ordering::SeqCst);
                Box::pin(async move { set_clock(connection, ahead).await.map(|()| true) })
            });
        let pool = pool.connect_with(node).await.map_err(failed)?;
        MySqlInbox::builder(pool).table(table).build()
    }
}

#[async_trait]
impl Fixture for Place {
    type Store = MySqlInbox;

    async fn connect(&self) -> Result<MySqlInbox> {
        self.open("inbox_events").await
    }

    fn server_address(&self) -> Option<SocketAddr> {
        let node = &self.nodes[0];
        (node.get_host(), node.get_port()).to_socket_addrs().unwrap().next()
    }

    async fn connect_through(&self, proxy: SocketAddr) -> Result<MySqlInbox> {
        let node = self.nodes[0].clone().host(&proxy.ip().to_string()).port(proxy.port());
        self.open_on(node, "inbox_events").await
    }

    async fn write_effect(&self, _store: &MySqlInbox, tx: &mut MySqlTx, name: &str) -> Result<()> {
        let insert = sqlx::query("INSERT INTO effects (id) VALUES (?)").bind(name);
        insert.execute(&mut **tx).await.map(drop).map_err(failed)
    }

    async fn count_effects(&self, name: &str) -> Result<u64> {
        let query = sqlx::query("SELECT COUNT(*) FROM effects WHERE id = ?").bind(name);
        let mut tx = self.observer.begin().await?;
        let row = query.fetch_one(&mut *tx).await.map_err(failed)?;
        self.observer.rollback(tx).await?;
        Ok(row.get::<i64, _>(0).unsigned_abs())
    }

    fn cannot(&self, law: Law) -> Option<String> {
        (law == Law::EarlyEnd && self.uses_xa)
            .then(|| "the server rejects COMMIT and ROLLBACK in an XA transaction".into())
    }

    fn promises(&self, law: Law) -> bool {
        law != Law::Listen
    }

    fn reports_conflicts_as_deadlocks(&self) -> bool {
        self.nodes.len() > 1
    }

    async fn sever(&self, store: &MySqlInbox, mut tx: MySqlTx) -> Result<()> {
        let id = raw_sql("SELECT CONNECTION_ID()")
            .fetch_one(&mut *tx)
            .await
            .map_err(failed)?;
        let kill = format!("KILL {}", id.get_unchecked::<u64, _>(0));
        let killed = raw_sql(AssertSqlSafe(kill)).execute(store.pool()).await;
        killed.map(drop).map_err(failed)
    }

    async fn fail_statement(&self, _store: &MySqlInbox, tx: &mut MySqlTx) -> Result<bool> {
        let insert = raw_sql("INSERT INTO effects (id) VALUES ((SELECT 'one row' UNION SELECT 'too many'))");
        Ok(insert.execute(&mut **tx).await.is_err())
    }

    async fn make_older(&self) -> Result<Option<Key>> {
        let dump = raw_sql(include_str!("../fixtures/version-2.sql"));
        dump.execute(self.observer.pool()).await.map_err(failed)?;
        Ok(Some(Key::new(
            ConsumerGroup::new("billing")?,
            MessageId::new("00c057e3-d1db-45c3-b503-c0f1c4ec5f4c")?,
        )))
    }

    async fn end_in_handler(&self, _store: &MySqlInbox, tx: &mut MySqlTx) -> Result<bool> {
        if self.uses_xa {
            return Ok(false);
        }
        raw_sql("COMMIT").execute(&mut **tx).await.map(|_| true).map_err(failed)
    }

    async fn advance_clock(&self, _store: &MySqlInbox, by: Duration) -> Result<()> {
        self.ahead
            .fetch_add(u64::try_from(by.as_micros()).unwrap(), Ordering::SeqCst);
        Ok(())
    }

    fn isolation_levels(&self) -> Vec<String> {
        ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"]
            .map(String::from)
            .to_vec()
    }

    async fn begin_at(&self, store: &MySqlInbox, level: &str) -> Result<MySqlTx> {
        let mut tx = store.begin().await?;
        // The level of an XA transaction stays. The laws also run on a server without XA.
        if self.uses_xa {
            return Ok(tx);
        }
        let sql = format!("ROLLBACK; SET TRANSACTION ISOLATION LEVEL {level}; START TRANSACTION; SAVEPOINT inbox");
        raw_sql(AssertSqlSafe(sql)).execute(&mut *tx).await.map_err(failed)?;
        Ok(tx)
    }

    async fn connect_named(&self, name: &str) -> Option<Result<MySqlInbox>> {
        Some(self.open(name).await)
    }
}
