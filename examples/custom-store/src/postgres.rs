//! A store in one plain SQL table. It runs on PostgreSQL, and is the recipe for other SQL databases.

use std::error::Error as StdError;
use std::time::{Duration, SystemTime};

use inbox_core::{EarlyEnd, Health};
use inbox_key_value::{Clock, Entry, Error, ErrorKind, KeyValue, Result, Scan, Write, async_trait};
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{PgPool, Postgres, query, query_as, query_scalar, raw_sql};

type Tx = sqlx::Transaction<'static, Postgres>;

/// PostgreSQL answers the `COMMIT` of a failed transaction with success, and a handler could send its own. So each transaction
/// has a cursor that fails if it is committed. Closing it proves that the transaction is intact, and the savepoint that it is
/// still the same one.
const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL lock_timeout = '5s';
                     DECLARE inbox CURSOR WITH HOLD FOR SELECT 1 / floor(random())::int; SAVEPOINT inbox";

/// The table `inbox`.
#[derive(Debug)]
pub struct SqlTable {
    /// For transactions. It needs two connections more than there are handlers at a time.
    pub pool: PgPool,
    /// Scans have their own connections, because transactions wait for them.
    readers: PgPool,
}

impl SqlTable {
    /// Creates the pools, which connect when they are used.
    pub fn new(options: PgConnectOptions, connections: u32) -> Self {
        let pool = |size| {
            PgPoolOptions::new()
                .max_connections(size)
                .acquire_timeout(Duration::from_secs(5))
        };
        Self {
            pool: pool(connections).connect_lazy_with(options.clone()),
            readers: pool(2).connect_lazy_with(options),
        }
    }
}

#[async_trait]
impl KeyValue for SqlTable {
    type Tx = Tx;

    async fn setup(&self) -> Result<()> {
        let create = "SELECT pg_advisory_xact_lock(1); SELECT FROM pg_class LIMIT 0;
                      CREATE TABLE IF NOT EXISTS inbox (key bytea PRIMARY KEY, value bytea)";
        raw_sql(create).execute(&self.pool).await.map(drop).map_err(failed)
    }

    async fn begin(&self) -> Result<Tx> {
        // In a task, because a dropped future would leave the connection in its transaction.
        let pool = self.pool.clone();
        let begun = tokio::spawn(async move { pool.begin_with(BEGIN).await }).await;
        begun.unwrap_or(Err(sqlx::Error::PoolClosed)).map_err(failed)
    }

    /// `SELECT .. FOR UPDATE` would not lock an absent key, so this inserts a row for it.
    async fn lock(&self, tx: &mut Tx, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let lock = "INSERT INTO inbox VALUES ($1) ON CONFLICT (key) DO UPDATE SET value = inbox.value RETURNING value";
        query_scalar(lock).bind(key).fetch_one(&mut **tx).await.map_err(failed)
    }

    async fn try_lock(&self, tx: &mut Tx, key: &[u8]) -> Result<bool> {
        let is_free = "SELECT EXISTS (SELECT FROM inbox WHERE key = $1 FOR UPDATE SKIP LOCKED)
                       OR NOT EXISTS (SELECT FROM inbox WHERE key = $1)";
        query_scalar(is_free)
            .bind(key)
            .fetch_one(&mut **tx)
            .await
            .map_err(failed)
    }

    async fn write(&self, tx: &mut Tx, writes: Vec<Write>) -> Result<()> {
        let write = "WITH new AS (SELECT * FROM unnest($1::bytea[], $2::bytea[]) AS new (key, value)),
                     deleted AS (DELETE FROM inbox WHERE key = ANY (ARRAY(SELECT key FROM new WHERE value IS NULL)))
                     INSERT INTO inbox SELECT * FROM new WHERE value IS NOT NULL
                     ON CONFLICT (key) DO UPDATE SET value = excluded.value";
        let (keys, values): (Vec<_>, Vec<_>) = writes.into_iter().unzip();
        query(write)
            .bind(keys)
            .bind(values)
            .execute(&mut **tx)
            .await
            .map(drop)
            .map_err(failed)
    }

    async fn commit(&self, mut tx: Tx) -> Result<()> {
        if let Err(error) = raw_sql("CLOSE inbox").execute(&mut *tx).await {
            return self.rollback(tx).await.and(Err(failed(error)));
        }
        tx.commit().await.map_err(|error| match kind_of(&error) {
            ErrorKind::Unavailable => {
                Error::new(ErrorKind::OutcomeUnknown, "no answer to the commit").with_source(error)
            }
            _ => failed(error),
        })
    }

    async fn rollback(&self, mut tx: Tx) -> Result<()> {
        raw_sql("ROLLBACK TO inbox").execute(&mut *tx).await.map_err(failed)?;
        tx.rollback().await.map_err(failed)
    }

    async fn scan(&self, scan: Scan) -> Result<Vec<Entry>> {
        let select = if scan.is_descending {
            "SELECT * FROM inbox WHERE key >= $1 AND key < $2 AND value IS NOT NULL ORDER BY key DESC LIMIT $3"
        } else {
            "SELECT * FROM inbox WHERE key >= $1 AND key < $2 AND value IS NOT NULL ORDER BY key LIMIT $3"
        };
        let select = query_as(select).bind(scan.keys.start).bind(scan.keys.end);
        let limit = i64::try_from(scan.limit).unwrap_or(i64::MAX);
        select.bind(limit).fetch_all(&self.readers).await.map_err(failed)
    }

    /// The timeline changes with a restart, a failover, the recovery after a crash, and a restore from a dump.
    async fn clock(&self, tx: Option<&mut Tx>) -> Result<Clock> {
        let select = query_as(
            "SELECT (extract(epoch FROM clock_timestamp()) * 1000000)::bigint, concat_ws(' ',
                 extract(epoch FROM pg_postmaster_start_time()), pg_last_wal_replay_lsn(), pg_relation_filenode('inbox'),
                 (SELECT oid FROM pg_database WHERE datname = current_database()))",
        );
        let row = match tx {
            Some(tx) => select.fetch_one(&mut **tx).await,
            None => select.fetch_one(&self.readers).await,
        };
        let (micros, timeline): (i64, String) = row.map_err(failed)?;
        Ok(Clock::new(
            SystemTime::UNIX_EPOCH + Duration::from_micros(micros.unsigned_abs()),
            timeline,
        ))
    }

    fn classify(&self, error: &(dyn StdError + 'static)) -> Option<ErrorKind> {
        error.downcast_ref().map(kind_of).filter(|kind| kind.is_retryable())
    }

    async fn check(&self, health: &mut Health) -> Result<()> {
        let is_unsafe = "SELECT 'off' IN (current_setting('fsync'), current_setting('synchronous_commit'))";
        if query_scalar(is_unsafe).fetch_one(&self.readers).await.map_err(failed)? {
            health.warning(
                "a crash of the server can lose commits",
                "turn `fsync` and `synchronous_commit` on",
            );
        }
        Ok(())
    }
}

fn code_of(error: &sqlx::Error) -> Option<String> {
    Some(error.as_database_error()?.code()?.into())
}

fn kind_of(error: &sqlx::Error) -> ErrorKind {
    match (error, code_of(error).as_deref()) {
        (_, Some("40001" | "40P01")) => ErrorKind::Conflict,
        (sqlx::Error::PoolTimedOut, _) | (_, Some("55P03" | "53300")) => ErrorKind::Busy,
        (_, Some("57P01" | "57P02" | "57P03" | "25006"))
        | (sqlx::Error::Io(_) | sqlx::Error::Protocol(_) | sqlx::Error::Tls(_), _) => ErrorKind::Unavailable,
        (_, Some("25P01" | "25P02" | "3B001")) => ErrorKind::TransactionEnded,
        (_, Some("42P01")) => ErrorKind::Schema,
        _ => ErrorKind::Store,
    }
}

fn failed(error: sqlx::Error) -> Error {
    let failure = match (kind_of(&error), code_of(&error).as_deref()) {
        (kind, Some("25P02")) => Error::new(kind, "a statement has failed").with_early_end(EarlyEnd::RolledBack),
        (kind @ ErrorKind::TransactionEnded, _) => {
            Error::new(kind, "the handler has ended its transaction").with_possible_effects()
        }
        (kind @ ErrorKind::Schema, _) => Error::new(kind, "the table `inbox` is missing; call `setup`"),
        (kind, _) => Error::new(kind, "PostgreSQL has failed"),
    };
    failure.with_source(error)
}
