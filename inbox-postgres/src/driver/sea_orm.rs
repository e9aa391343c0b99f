//! Driver for SeaORM, which is built on sqlx.

use std::borrow::Cow;
use std::error::Error as StdError;
use std::ops::Deref;
use std::time::Duration;

use inbox_core::{BoxError, ErrorKind};
use sea_orm::{
    ConnAcquireErr, ConnectionTrait, DatabaseConnection, DatabaseConnectionType, DatabaseTransaction, DbBackend, DbErr,
    RuntimeErr, Statement, TransactionTrait,
};

use super::{Cause, Connection, Listener, Pool, Query, Row, SpareConnection, Transaction, Value};

/// A SeaORM transaction that the store began.
#[derive(Debug)]
pub struct PoolTransaction(DatabaseTransaction);

impl Deref for PoolTransaction {
    type Target = DatabaseTransaction;

    fn deref(&self) -> &DatabaseTransaction {
        &self.0
    }
}

impl Pool for DatabaseConnection {
    type Connection = PoolTransaction;

    const ALWAYS_CLOSES: bool = false;

    async fn acquire(&self) -> Result<PoolTransaction, BoxError> {
        Ok(PoolTransaction(TransactionTrait::begin(self).await?))
    }

    fn connection_limit(&self) -> Option<usize> {
        sqlx_pool(self)?.connection_limit()
    }

    fn shared_address(&self) -> Option<usize> {
        sqlx_pool(self)?.shared_address()
    }

    fn has_closed(&self) -> bool {
        sqlx_pool(self).is_none_or(Pool::has_closed)
    }

    async fn open_spare(&self) -> Result<Option<SpareConnection>, BoxError> {
        match sqlx_pool(self) {
            Some(pool) => pool.open_spare().await,
            None => Ok(None),
        }
    }

    async fn open_listener(&self) -> Result<Option<Box<dyn Listener>>, BoxError> {
        match sqlx_pool(self) {
            Some(pool) => pool.open_listener().await,
            None => Ok(None),
        }
    }

    /// `acquire` has already begun the transaction.
    async fn begin(conn: &mut PoolTransaction, setup: &str) -> Result<(), BoxError> {
        conn.run(setup).await
    }

    /// SeaORM doesn't know that we end the transaction with raw SQL, so it still sends `ROLLBACK` when its transaction
    /// object is dropped. `AND CHAIN` opens a new, empty transaction for that `ROLLBACK` to end.
    async fn end(conn: &mut PoolTransaction, statements: &str) -> Result<(), BoxError> {
        conn.run(&format!("{statements} AND CHAIN")).await
    }

    /// SeaORM can't close a connection, so we make the server close it. We turn on `exit_on_error`, which needs no
    /// privilege, and then run an invalid cast.
    ///
    /// If the server doesn't respond within a second, the connection returns to the pool, which tests it with a ping.
    fn close(mut conn: PoolTransaction) {
        tokio::spawn(async move {
            let close =
                conn.run("ROLLBACK; SET LOCAL exit_on_error = on; SELECT 'the inbox closes this connection'::int");
            let _ = tokio::time::timeout(Duration::from_secs(1), close).await;
        });
    }
}

impl Connection for DatabaseTransaction {
    async fn query(&mut self, query: Query<'_>) -> Result<Vec<Row>, BoxError> {
        let rows = self.query_all_raw(statement(query)).await?;
        // Consume the driver's rows, so that each is freed as soon as it has been converted.
        let read = |row: sea_orm::QueryResult| row.try_as_pg_row().map(super::sqlx::read);
        Ok(rows.into_iter().filter_map(read).collect::<Result<_, _>>()?)
    }

    async fn execute(&mut self, query: Query<'_>) -> Result<u64, BoxError> {
        Ok(self.execute_raw(statement(query)).await?.rows_affected())
    }

    async fn run(&mut self, statements: &str) -> Result<(), BoxError> {
        self.execute_unprepared(statements).await?;
        Ok(())
    }

    fn cause(error: &(dyn StdError + 'static)) -> Option<Cause> {
        cause(error)
    }

    fn is_stale(error: &(dyn StdError + 'static)) -> bool {
        is_stale(error)
    }
}

forward!(PoolTransaction: |conn| &mut conn.0);

impl Transaction for DatabaseTransaction {}

fn sqlx_pool(db: &DatabaseConnection) -> Option<&sqlx::PgPool> {
    let is_postgres = matches!(db.inner, DatabaseConnectionType::SqlxPostgresPoolConnection(_));
    is_postgres.then(|| db.get_postgres_connection_pool())
}

fn statement(query: Query<'_>) -> Statement {
    let arguments = query.arguments.into_iter().map(argument);
    Statement::from_sql_and_values(DbBackend::Postgres, query.sql, arguments)
}

fn argument(value: Value<'_>) -> sea_orm::Value {
    match value {
        Value::Uuid(uuid) => uuid.into(),
        Value::BigInt(number) => number.into(),
        Value::Text(text) => text.map(Cow::into_owned).into(),
        Value::Bytes(bytes) => bytes.map(Cow::into_owned).into(),
        Value::Uuids(uuids) => uuids.into(),
        Value::Texts(texts) => texts.into(),
    }
}

/// Returns the sqlx error wrapped in a SeaORM error, if any.
fn sqlx_error<'e>(error: &'e (dyn StdError + 'static)) -> Option<&'e sqlx::Error> {
    let at_runtime = match error.downcast_ref() {
        Some(DbErr::Conn(error) | DbErr::Exec(error) | DbErr::Query(error)) => error,
        _ => error.downcast_ref::<RuntimeErr>()?,
    };
    let RuntimeErr::SqlxError(error) = at_runtime else {
        return None;
    };
    Some(error)
}

fn cause(error: &(dyn StdError + 'static)) -> Option<Cause> {
    if let Some(error) = sqlx_error(error) {
        return super::sqlx::cause(error);
    }
    let Some(error) = error.downcast_ref() else {
        // Connections outside the pool use sqlx directly, so they return plain sqlx errors.
        return super::sqlx::cause(error);
    };
    Some(Cause::Driver(match error {
        DbErr::ConnectionAcquire(ConnAcquireErr::Timeout) => ErrorKind::Busy,
        DbErr::ConnectionAcquire(_) | DbErr::Conn(_) => ErrorKind::Unavailable,
        _ => ErrorKind::Store,
    }))
}

fn is_stale(error: &(dyn StdError + 'static)) -> bool {
    match sqlx_error(error) {
        Some(error) => super::sqlx::is_stale(error),
        None => super::sqlx::is_stale(error),
    }
}
