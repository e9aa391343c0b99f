//! A minimal [`InboxStore`] on plain SQL: the eight required methods, and [`classify`](Transactions::classify).
//!
//! It runs on PostgreSQL. To use another database, copy this file and its fixture, `tests/plain_sql/fixture.rs`.

use std::error::Error as StdError;
use std::time::Duration;

use inbox_core::{
    Claim, ConsumerGroup, Delivery, EarlyEnd, Error, ErrorKind, Fingerprint, InboxStore, Key, Processed, Purge, Purged,
    Record, Result, Transactions, Upkeep, async_trait, duration_to_ticks, from_ticks,
};
use sqlx::error::DatabaseError;
use sqlx::{AssertSqlSafe, PgExecutor, PgPool, Postgres, query, query_as, raw_sql};

type Tx = sqlx::Transaction<'static, Postgres>;

const MICROSECOND: Duration = Duration::from_micros(1);

/// The server's time in microseconds since 1970. A consumer's clock may be wrong, so the store never uses it.
const NOW: &str = "(extract(epoch FROM clock_timestamp()) * 1000000)::bigint";

/// The savepoint disappears if a handler ends the transaction, which is how `commit` and `rollback` detect that. The
/// lock timeout matches the default of [`Transactions::longest_wait`].
const BEGIN: &str = "BEGIN; SET LOCAL lock_timeout = '5s'; SAVEPOINT inbox";

/// A store that keeps one row per processed message and consumer group.
#[derive(Debug, Clone)]
pub struct SqlInbox {
    pool: PgPool,
    /// The quoted table name, which is safe to use in SQL.
    table: String,
}

impl SqlInbox {
    /// Creates a store that uses `table`. Call [`setup`](Upkeep::setup) to create the table.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] unless `table` consists of 1 to 50 ASCII letters, digits and underscores.
    pub fn new(pool: PgPool, table: &str) -> Result<Self> {
        let is_plain = table.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
        if !is_plain || !(1..=50).contains(&table.len()) {
            return Err(Error::invalid(
                "table name",
                table,
                "use 1 to 50 letters, digits and underscores",
            ));
        }
        let table = format!("\"{table}\"");
        Ok(Self { pool, table })
    }

    async fn read(&self, executor: impl PgExecutor<'_>, key: &Key) -> Result<Option<Processed>> {
        let table = &self.table;
        let select = format!("SELECT claimed_at, fingerprint FROM {table} WHERE consumer_group = $1 AND id = $2");
        let row: Option<(i64, Option<[u8; 16]>)> = query_as(AssertSqlSafe(select))
            .bind(key.group().as_str())
            .bind(*key.id().as_bytes())
            .fetch_optional(executor)
            .await
            .map_err(failed)?;
        Ok(row.map(|(at, fingerprint)| {
            Processed::new(from_ticks(at, MICROSECOND), fingerprint.map(Fingerprint::from_bytes))
        }))
    }
}

#[async_trait]
impl InboxStore for SqlInbox {
    type Tx = Tx;

    async fn try_claim(&self, tx: &mut Tx, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
        // The primary key decides who is first. If another open transaction has inserted the row, this statement waits
        // for it. A unique violation would abort the whole transaction, hence `ON CONFLICT`.
        let insert = format!(
            "INSERT INTO {} (consumer_group, id, fingerprint, claimed_at) VALUES ($1, $2, $3, {NOW})
             ON CONFLICT DO NOTHING",
            self.table
        );
        let inserted = query(AssertSqlSafe(insert))
            .bind(group.as_str())
            .bind(*delivery.id().as_bytes())
            .bind(delivery.fingerprint().map(|fingerprint| *fingerprint.as_bytes()))
            .execute(&mut **tx)
            .await
            .map_err(failed)?;
        if inserted.rows_affected() == 1 {
            return Ok(Claim::New);
        }
        match self.read(&mut **tx, &Key::new(group.clone(), delivery.id())).await? {
            Some(processed) => Ok(Claim::Duplicate(processed)),
            None => Err(Error::new(
                ErrorKind::Conflict,
                "the record was deleted during the claim",
            )),
        }
    }
}

#[async_trait]
impl Transactions for SqlInbox {
    async fn begin(&self) -> Result<Tx> {
        // Use a task, because dropping the driver's future halfway would return the connection to the pool with an open
        // transaction.
        let pool = self.pool.clone();
        let begun = tokio::spawn(async move { pool.begin_with(BEGIN).await }).await;
        begun.unwrap_or(Err(sqlx::Error::PoolClosed)).map_err(failed)
    }

    async fn commit(&self, mut tx: Tx) -> Result<()> {
        // After a failed statement, PostgreSQL turns COMMIT into a rollback and still reports success. Releasing the
        // savepoint fails in that case, and also if the handler has ended the transaction.
        if let Err(error) = raw_sql("RELEASE inbox").execute(&mut *tx).await {
            self.rollback(tx).await?;
            return Err(match kind_of(&error) {
                ErrorKind::TransactionEnded => failed(error).with_early_end(EarlyEnd::RolledBack),
                _ => failed(error),
            });
        }
        tx.commit().await.map_err(|error| match kind_of(&error) {
            // The server may have committed before the connection broke.
            ErrorKind::Unavailable => Error::new(ErrorKind::OutcomeUnknown, "no reply to COMMIT").with_source(error),
            _ => failed(error),
        })
    }

    async fn rollback(&self, mut tx: Tx) -> Result<()> {
        match raw_sql("ROLLBACK TO inbox").execute(&mut *tx).await {
            Ok(_) => tx.rollback().await.map_err(failed),
            // The savepoint is gone, so the handler has ended the transaction, possibly with a commit.
            Err(error) if kind_of(&error) == ErrorKind::TransactionEnded => Err(failed(error).with_possible_effects()),
            Err(error) => Err(failed(error)),
        }
    }

    /// Lets the inbox retry a handler whose own statement hit a deadlock or an outage.
    fn classify(&self, error: &(dyn StdError + 'static)) -> Option<ErrorKind> {
        error.downcast_ref().map(kind_of).filter(|kind| kind.is_retryable())
    }
}

#[async_trait]
impl Upkeep for SqlInbox {
    async fn setup(&self) -> Result<()> {
        // `IF NOT EXISTS` can fail if several instances start at once, so they take turns through an advisory lock. The
        // `UNIQUE` constraint creates the index for purges.
        let create = format!(
            "SELECT pg_advisory_xact_lock(1);
             CREATE TABLE IF NOT EXISTS {} (
                 consumer_group text COLLATE \"C\",
                 id bytea,
                 fingerprint bytea,
                 claimed_at bigint NOT NULL,
                 PRIMARY KEY (consumer_group, id),
                 UNIQUE (claimed_at, consumer_group, id)
             )",
            self.table
        );
        raw_sql(AssertSqlSafe(create))
            .execute(&self.pool)
            .await
            .map(drop)
            .map_err(failed)
    }

    async fn find(&self, key: &Key) -> Result<Option<Record>> {
        let processed = self.read(&self.pool, key).await?;
        Ok(processed.map(|processed| Record::new(key.clone(), processed)))
    }

    async fn forget(&self, key: &Key) -> Result<bool> {
        let delete = format!("DELETE FROM {} WHERE consumer_group = $1 AND id = $2", self.table);
        let deleted = query(AssertSqlSafe(delete))
            .bind(key.group().as_str())
            .bind(*key.id().as_bytes())
            .execute(&self.pool)
            .await
            .map_err(failed)?;
        Ok(deleted.rows_affected() == 1)
    }

    async fn purge(&self, purge: &Purge) -> Result<Purged> {
        let table = &self.table;
        let delete = format!(
            "DELETE FROM {table} WHERE (consumer_group, id) IN (
                 SELECT consumer_group, id FROM {table}
                 WHERE claimed_at < (SELECT {NOW}) - $1 AND ($2::text IS NULL OR consumer_group = $2)
                 LIMIT $3 FOR UPDATE
             )"
        );
        let deleted = query(AssertSqlSafe(delete))
            .bind(duration_to_ticks(purge.older_than, MICROSECOND))
            .bind(purge.group.as_ref().map(ConsumerGroup::as_str))
            .bind(i64::from(purge.step.get()))
            .execute(&self.pool)
            .await
            .map_err(failed)?;
        let removed = deleted.rows_affected();
        Ok(Purged::new(removed, removed == u64::from(purge.step.get())))
    }
}

/// Maps a driver error to the kind that tells a consumer how to react. The codes are PostgreSQL's SQLSTATEs.
fn kind_of(error: &sqlx::Error) -> ErrorKind {
    let code = error.as_database_error().and_then(DatabaseError::code);
    match (error, code.as_deref()) {
        // A serialization failure, or a deadlock.
        (_, Some("40001" | "40P01")) => ErrorKind::Conflict,
        // A lock timeout, or too many connections.
        (sqlx::Error::PoolTimedOut, _) | (_, Some("55P03" | "53300")) => ErrorKind::Busy,
        // The server is stopping, starting or read-only, or the connection broke.
        (_, Some("57P01" | "57P02" | "57P03" | "25006"))
        | (sqlx::Error::Io(_) | sqlx::Error::Protocol(_) | sqlx::Error::Tls(_), _) => ErrorKind::Unavailable,
        // No transaction is open, a statement in it has failed, or the savepoint is gone.
        (_, Some("25P01" | "25P02" | "3B001")) => ErrorKind::TransactionEnded,
        (_, Some("42P01")) => ErrorKind::Schema,
        _ => ErrorKind::Store,
    }
}

fn failed(error: sqlx::Error) -> Error {
    let kind = kind_of(&error);
    let text = match kind {
        ErrorKind::Schema => "the inbox table is missing; call `setup`",
        ErrorKind::TransactionEnded => "a statement in the transaction failed, or the handler ended the transaction",
        _ => "a PostgreSQL statement failed",
    };
    Error::new(kind, text).with_source(error)
}
