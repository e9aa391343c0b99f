//! Code shared by all supported sqlx versions. Each version's module includes this file and supplies the imports from
//! that version's crates.

use std::error::Error as StdError;

use inbox_core::{BoxError, ErrorKind, async_trait};

use super::{
    Acquire, Column as _, DatabaseError, Error, PgArguments, PgColumn, PgConnection, PgDatabaseError, PgListener,
    PgPool, PgRow, PoolConnection, Postgres, SqlxConnection as _, SqlxQuery, SqlxRow as _, SqlxTransaction,
    TypeInfo as _, queue_rollback, raw_sql, trusted,
};
use crate::driver::{Cause, Connection, Listener, Pool, Query, Row, SpareConnection, Value, means_stale_statement};

const LARGE_QUERY_BYTES: usize = 256 << 10;

impl Pool for PgPool {
    type Connection = PoolConnection<Postgres>;

    async fn acquire(&self) -> Result<Self::Connection, BoxError> {
        Ok(Self::acquire(self).await?)
    }

    fn connection_limit(&self) -> Option<usize> {
        self.options().get_max_connections().try_into().ok()
    }

    fn shared_address(&self) -> Option<usize> {
        Some(std::ptr::from_ref(self.options()).addr())
    }

    fn has_closed(&self) -> bool {
        self.is_closed()
    }

    /// A consumer may only keep its connection for another transaction if no other task is waiting for one. sqlx
    /// doesn't expose waiting tasks, but there can be none while the pool has an idle connection or can still grow.
    fn allows_chain(&self) -> bool {
        let can_grow = self.size() < self.options().get_max_connections();
        (can_grow || self.num_idle() > 0) && !self.is_closed()
    }

    async fn open_spare(&self) -> Result<Option<SpareConnection>, BoxError> {
        let Some(pool) = pool_of_one(self) else { return Ok(None) };
        Ok(Some(SpareConnection::new(pool.acquire().await?.detach())))
    }

    async fn open_listener(&self) -> Result<Option<Box<dyn Listener>>, BoxError> {
        let Some(pool) = pool_of_one(self) else { return Ok(None) };
        let mut listener = PgListener::connect_with(&pool).await?;
        listener.eager_reconnect(false);
        Ok(Some(Box::new(Listening(listener))))
    }

    async fn begin(conn: &mut Self::Connection, setup: &str) -> Result<(), BoxError> {
        let guard = conn.begin_with(trusted(format!("BEGIN; {setup}"))).await?;
        // We begin through sqlx so that it knows about the transaction, and turns a handler's own `begin` into a
        // savepoint.
        //
        // We then leak sqlx's guard and end the transaction ourselves. The guard would let the connection return to the
        // pool without waiting for the server to confirm that the transaction has ended.
        std::mem::forget(guard);
        Ok(())
    }

    async fn end(conn: &mut Self::Connection, statements: &str) -> Result<(), BoxError> {
        conn.run(&format!("{statements} AND CHAIN")).await?;
        // Without this, the buffers would stay as large as the largest statement, which may have been a handler's.
        conn.shrink_buffers();
        // We ended the transaction with raw SQL, so sqlx still considers it open. A rollback through sqlx resets that
        // state. The `ROLLBACK` is only queued here, and goes out with the pool's ping when the connection is returned.
        // It ends the empty transaction that `AND CHAIN` opened above.
        while conn.is_in_transaction() {
            queue_rollback(conn).await;
        }
        Ok(())
    }

    fn close(mut conn: Self::Connection) {
        conn.close_on_drop();
    }
}

/// Returns a single-connection pool with the same options, or `None` if `pool` is closed. We need a pool because a
/// plain connection wouldn't run the application's `after_connect` hook.
fn pool_of_one(pool: &PgPool) -> Option<PgPool> {
    let options = pool.options().clone().min_connections(0).max_connections(1);
    (!pool.is_closed()).then(|| options.connect_lazy_with((*pool.connect_options()).clone()))
}

struct Listening(PgListener);

#[async_trait]
impl Listener for Listening {
    async fn run(&mut self, statement: &str) -> Result<(), BoxError> {
        Acquire::acquire(&mut self.0).await?.run(statement).await
    }

    async fn next_payload(&mut self) -> Result<Option<String>, BoxError> {
        let notification = self.0.try_recv().await?;
        Ok(notification.map(|notification| notification.payload().to_owned()))
    }
}

impl Connection for PgConnection {
    async fn query(&mut self, query: Query<'_>) -> Result<Vec<Row>, BoxError> {
        // Convert each row as it arrives, while it is still in the CPU cache. This also lets sqlx reuse its buffer.
        let rows = prepare(&query).try_map(|row| read(&row)).fetch_all(&mut *self).await?;
        // A large query leaves the connection's buffers large. We normally shrink them when the transaction ends, but
        // we never see the end of a transaction that the application began.
        if query.size() >= LARGE_QUERY_BYTES {
            self.shrink_buffers();
        }
        Ok(rows)
    }

    async fn execute(&mut self, query: Query<'_>) -> Result<u64, BoxError> {
        Ok(prepare(&query).execute(self).await?.rows_affected())
    }

    async fn run(&mut self, statements: &str) -> Result<(), BoxError> {
        super::Executor::execute(self, raw_sql(trusted(statements))).await?;
        Ok(())
    }

    fn cause(error: &(dyn StdError + 'static)) -> Option<Cause> {
        cause(error)
    }

    fn is_stale(error: &(dyn StdError + 'static)) -> bool {
        is_stale(error)
    }
}

forward! {
    PoolConnection<Postgres>: |conn| &mut **conn,
    SqlxTransaction<'_, Postgres>: |tx| &mut **tx,
}

fn prepare<'q>(query: &'q Query<'_>) -> SqlxQuery<'q, Postgres, PgArguments> {
    let mut statement = super::query(trusted(query.sql.as_str())).persistent(query.prepared);
    for argument in &query.arguments {
        statement = match argument {
            Value::Uuid(uuid) => statement.bind(uuid),
            Value::BigInt(number) => statement.bind(number),
            Value::Text(text) => statement.bind(text.as_deref()),
            Value::Bytes(bytes) => statement.bind(bytes.as_deref()),
            Value::Uuids(uuids) => statement.bind(uuids),
            Value::Texts(texts) => statement.bind(texts),
        };
    }
    statement
}

pub(in crate::driver) fn read(row: &PgRow) -> Result<Row, Error> {
    let value = |column: &PgColumn| -> Result<Value<'static>, Error> {
        let index = column.ordinal();
        // We match on the column type here, so sqlx's own type check can be skipped.
        Ok(match column.type_info().name() {
            "UUID" => Value::Uuid(row.try_get_unchecked(index)?),
            "INT8" => Value::BigInt(row.try_get_unchecked(index)?),
            "BYTEA" => row.try_get_unchecked::<Option<Vec<u8>>, _>(index)?.into(),
            "TEXT" => row.try_get_unchecked::<Option<String>, _>(index)?.into(),
            _ => row.try_get::<Option<String>, _>(index)?.into(),
        })
    };
    let mut values = Vec::with_capacity(row.len());
    for column in row.columns() {
        values.push(value(column)?);
    }
    Ok(values.into_iter().collect())
}

pub(in crate::driver) fn cause(error: &(dyn StdError + 'static)) -> Option<Cause> {
    if let Some(error) = error.downcast_ref::<Box<dyn DatabaseError>>() {
        return Some(Cause::Server(error.code().unwrap_or_default().into_owned()));
    }
    Some(Cause::Driver(match error.downcast_ref()? {
        Error::Database(error) => return cause(error),
        Error::Io(_)
        | Error::Tls(_)
        | Error::Protocol(_)
        | Error::WorkerCrashed
        | Error::BeginFailed
        | Error::PoolClosed => ErrorKind::Unavailable,
        Error::PoolTimedOut => ErrorKind::Busy,
        Error::Configuration(_) => ErrorKind::InvalidInput,
        _ => ErrorKind::Store,
    }))
}

pub(in crate::driver) fn is_stale(error: &(dyn StdError + 'static)) -> bool {
    let server_error = match error.downcast_ref() {
        Some(Error::Database(error)) => Some(error),
        _ => error.downcast_ref::<Box<dyn DatabaseError>>(),
    };
    let server_error = server_error.and_then(|error| error.try_downcast_ref::<PgDatabaseError>());
    server_error.is_some_and(|error| means_stale_statement(error.code(), error.routine()))
}
