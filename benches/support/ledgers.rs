//! [`Ledger`]: the effects of handlers, on each store.

use std::path::PathBuf;

use inbox::mongodb::MongoInbox;
use inbox::mongodb::mongodb::bson::{Document, doc};
use inbox::mysql::MySqlInbox;
use inbox::postgres::PostgresInbox;
use inbox::redis::RedisInbox;
use inbox::redis::redis::cmd;
use inbox::sqlite::SqliteInbox;
use inbox::{BoxError, InboxStore, Pending, Transactions, Upkeep};
use inbox_test_servers::MongoDb;
use sqlx::{AssertSqlSafe, MySqlPool, PgPool, raw_sql};

pub type Result<T = ()> = std::result::Result<T, BoxError>;
type Tx<L> = <<L as Ledger>::Store as InboxStore>::Tx;

/// A server with any number of inboxes. Each has a name, a list of invoices, and a counter.
pub trait Ledger: Sync {
    type Store: Transactions + Upkeep + Pending;

    /// Opens a store with connections of its own, as another process would.
    async fn open(&self, name: &str) -> Result<Self::Store>;

    /// Creates the list and the counter.
    async fn create(&self, store: &Self::Store, name: &str) -> Result;

    /// Adds an invoice, which conflicts with no other transaction.
    async fn invoice(tx: &mut Tx<Self>, name: &str) -> Result;

    /// Adds one to the counter.
    async fn count(tx: &mut Tx<Self>, name: &str) -> Result;

    /// Returns the number of invoices plus the counter.
    async fn effects(tx: &mut Tx<Self>, name: &str) -> Result<i64>;
}

fn create_sql(name: &str) -> String {
    format!(
        "CREATE TABLE {name}_invoices (cents bigint);
         CREATE TABLE {name}_counter (id integer PRIMARY KEY, total bigint);
         INSERT INTO {name}_counter VALUES (1, 0)"
    )
}

fn invoice_sql(name: &str) -> String {
    format!("INSERT INTO {name}_invoices VALUES (250)")
}

fn count_sql(name: &str) -> String {
    format!("UPDATE {name}_counter SET total = total + 1 WHERE id = 1")
}

fn effects_sql(name: &str) -> String {
    format!("SELECT total + (SELECT count(*) FROM {name}_invoices) FROM {name}_counter")
}

/// Defines the ledger of a store that uses sqlx. Its field is the server's URL.
macro_rules! sqlx_ledger {
    ($ledger:ident, $store:ident, $pool:ident $(, $option:ident)?) => {
        pub struct $ledger(pub String);

        impl Ledger for $ledger {
            type Store = $store;

            async fn open(&self, name: &str) -> Result<$store> {
                let builder = $store::builder($pool::connect(&self.0).await?).table(name);
                Ok(builder$(.$option())?.build()?)
            }

            async fn create(&self, _: &$store, name: &str) -> Result {
                let pool = $pool::connect(&self.0).await?;
                raw_sql(AssertSqlSafe(create_sql(name))).execute(&pool).await?;
                Ok(())
            }

            async fn invoice(tx: &mut Tx<Self>, name: &str) -> Result {
                raw_sql(AssertSqlSafe(invoice_sql(name)))
                    .execute(&mut **tx)
                    .await?;
                Ok(())
            }

            async fn count(tx: &mut Tx<Self>, name: &str) -> Result {
                raw_sql(AssertSqlSafe(count_sql(name))).execute(&mut **tx).await?;
                Ok(())
            }

            async fn effects(tx: &mut Tx<Self>, name: &str) -> Result<i64> {
                let effects = sqlx::query_scalar(AssertSqlSafe(effects_sql(name)));
                Ok(effects.fetch_one(&mut **tx).await?)
            }
        }
    };
}

sqlx_ledger!(Postgres, PostgresInbox, PgPool, share_settings_between_handlers);
sqlx_ledger!(MySql, MySqlInbox, MySqlPool);

/// The folder of the databases.
pub struct Sqlite(pub PathBuf);

impl Ledger for Sqlite {
    type Store = SqliteInbox;

    async fn open(&self, name: &str) -> Result<SqliteInbox> {
        Ok(SqliteInbox::open(self.0.join(name)).await?)
    }

    async fn create(&self, store: &SqliteInbox, name: &str) -> Result {
        let tx = store.begin().await?;
        tx.execute_batch(&create_sql(name))?;
        Ok(store.commit(tx).await?)
    }

    async fn invoice(tx: &mut Tx<Self>, name: &str) -> Result {
        Ok(tx.execute_batch(&invoice_sql(name))?)
    }

    async fn count(tx: &mut Tx<Self>, name: &str) -> Result {
        Ok(tx.execute_batch(&count_sql(name))?)
    }

    async fn effects(tx: &mut Tx<Self>, name: &str) -> Result<i64> {
        Ok(tx.query_row(&effects_sql(name), [], |row| row.get(0))?)
    }
}

/// The server's URL.
pub struct Redis(pub String);

impl Ledger for Redis {
    type Store = RedisInbox;

    async fn open(&self, name: &str) -> Result<RedisInbox> {
        Ok(RedisInbox::builder().prefix(name).connect(self.0.as_str()).await?)
    }

    async fn create(&self, store: &RedisInbox, name: &str) -> Result {
        let mut tx = store.begin().await?;
        tx.pipe().set(format!("{name}_counter"), 0);
        Ok(store.commit(tx).await?)
    }

    async fn invoice(tx: &mut Tx<Self>, name: &str) -> Result {
        tx.pipe().rpush(format!("{name}_invoices"), 250);
        Ok(())
    }

    /// Reads and then writes, because `INCR` would never conflict.
    async fn count(tx: &mut Tx<Self>, name: &str) -> Result {
        let counter = format!("{name}_counter");
        tx.watch(&counter).await?;
        let total: i64 = tx.query(cmd("GET").arg(&counter)).await?;
        tx.pipe().set(counter, total + 1);
        Ok(())
    }

    async fn effects(tx: &mut Tx<Self>, name: &str) -> Result<i64> {
        let invoices: i64 = tx.query(cmd("LLEN").arg(format!("{name}_invoices"))).await?;
        let total: i64 = tx.query(cmd("GET").arg(format!("{name}_counter"))).await?;
        Ok(invoices + total)
    }
}

impl Ledger for MongoDb {
    type Store = MongoInbox;

    async fn open(&self, name: &str) -> Result<MongoInbox> {
        Ok(MongoInbox::connect(&self.url(name)).await?)
    }

    async fn create(&self, store: &MongoInbox, _: &str) -> Result {
        store.database().create_collection("invoices").await?;
        let counter = store.database().collection("counter");
        counter.insert_one(doc! { "_id": 1, "total": 0_i64 }).await?;
        Ok(())
    }

    async fn invoice(tx: &mut Tx<Self>, _: &str) -> Result {
        tx.collection("invoices").insert_one(doc! { "cents": 250 }).await?;
        Ok(())
    }

    async fn count(tx: &mut Tx<Self>, _: &str) -> Result {
        let (only, add) = (doc! { "_id": 1 }, doc! { "$inc": { "total": 1 } });
        tx.collection::<Document>("counter").update_one(only, add).await?;
        Ok(())
    }

    async fn effects(tx: &mut Tx<Self>, _: &str) -> Result<i64> {
        let invoices = tx.collection::<Document>("invoices").count_documents(doc! {}).await?;
        let counter = tx.collection::<Document>("counter").find_one(doc! {}).await?;
        Ok(i64::try_from(invoices)? + counter.ok_or("the counter is gone")?.get_i64("total")?)
    }
}

/// Runs `work` in a runtime of its own. Its connections end with that.
pub fn block_on<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(Box::pin(work))
}
