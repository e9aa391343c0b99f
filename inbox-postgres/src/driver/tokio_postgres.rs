//! Driver for tokio-postgres with a deadpool-postgres pool.

use std::error::Error as StdError;
use std::ops::Deref;

use deadpool::managed::Manager as _;
use deadpool_postgres::tokio_postgres::error::DbError;
use deadpool_postgres::tokio_postgres::types::{ToSql, Type};
use deadpool_postgres::tokio_postgres::{self, Client, Error, SimpleQueryMessage, Statement};
use deadpool_postgres::{ClientWrapper, Object, PoolError, StatementCache};
use inbox_core::{BoxError, ErrorKind};

use super::{Cause, Connection, Pool, Query, Row, SpareConnection, Transaction, Value, means_stale_statement};

/// A client with an open transaction.
///
/// There is deliberately no `DerefMut`. The client methods that take `&mut self` begin another transaction, and would
/// end up committing this one.
#[derive(Debug)]
pub struct PoolClient(Object);

impl Deref for PoolClient {
    type Target = ClientWrapper;

    fn deref(&self) -> &ClientWrapper {
        &self.0
    }
}

impl Pool for deadpool_postgres::Pool {
    type Connection = PoolClient;

    const PIPELINES: bool = true;

    const KEEPS_BUFFERS: bool = true;

    async fn acquire(&self) -> Result<PoolClient, BoxError> {
        Ok(PoolClient(self.get().await?))
    }

    fn connection_limit(&self) -> Option<usize> {
        Some(self.status().max_size)
    }

    fn shared_address(&self) -> Option<usize> {
        Some(std::ptr::from_ref(self.manager()).addr())
    }

    fn has_closed(&self) -> bool {
        self.is_closed()
    }

    fn allows_chain(&self) -> bool {
        let status = self.status();
        status.size + status.waiting < status.max_size + status.available && !self.is_closed()
    }

    async fn open_spare(&self) -> Result<Option<SpareConnection>, BoxError> {
        if self.is_closed() {
            return Ok(None);
        }
        let conn = self.manager().create().await?;
        Ok(Some(SpareConnection::new(Unpooled(conn))))
    }

    async fn begin_with_query(conn: &mut PoolClient, setup: &str, query: &str) -> Result<Option<Row>, BoxError> {
        let results = conn.simple_query(&format!("BEGIN; {setup}; {query}")).await?;
        let [.., SimpleQueryMessage::Row(row), SimpleQueryMessage::CommandComplete(_)] = &results[..] else {
            return Ok(None);
        };
        let number = |column| row.get(column).map(str::parse).transpose().map(Value::BigInt);
        Ok(Some((0..row.len()).map(number).collect::<Result<_, _>>()?))
    }

    fn close(conn: PoolClient) {
        drop(Object::take(conn.0));
    }
}

/// A connection outside the pool.
struct Unpooled(ClientWrapper);

/// A client in a transaction.
struct Session<'a> {
    client: &'a Client,
    /// The prepared statements on this connection. `None` if tokio-postgres is used without deadpool-postgres.
    cache: Option<&'a StatementCache>,
}

impl Session<'_> {
    /// Returns the prepared statement, or `None` if the query has to run without one.
    async fn prepare(&self, query: &Query<'_>) -> Result<Option<Statement>, Error> {
        let Some(cache) = self.cache.filter(|_| query.prepared) else {
            return Ok(None);
        };
        let types: Vec<Type> = query.arguments.iter().map(|value| argument(value).1).collect();
        cache.prepare_typed(self.client, &query.sql, &types).await.map(Some)
    }
}

impl Connection for Session<'_> {
    async fn query(&mut self, query: Query<'_>) -> Result<Vec<Row>, BoxError> {
        let typed: Vec<_> = query.arguments.iter().map(argument).collect();
        let rows = match self.prepare(&query).await? {
            Some(statement) => self.client.query(&statement, &untyped(&typed)).await?,
            None => self.client.query_typed(&query.sql, &typed).await?,
        };
        // Consume the driver's rows, so that each is freed as soon as it has been converted.
        Ok(rows.into_iter().map(|row| read(&row)).collect::<Result<_, _>>()?)
    }

    async fn execute(&mut self, query: Query<'_>) -> Result<u64, BoxError> {
        let typed: Vec<_> = query.arguments.iter().map(argument).collect();
        Ok(match self.prepare(&query).await? {
            Some(statement) => self.client.execute(&statement, &untyped(&typed)).await?,
            None => self.client.execute_typed(&query.sql, &typed).await?,
        })
    }

    async fn run(&mut self, statements: &str) -> Result<(), BoxError> {
        Ok(self.client.batch_execute(statements).await?)
    }

    fn cause(error: &(dyn StdError + 'static)) -> Option<Cause> {
        cause(error)
    }

    fn is_stale(error: &(dyn StdError + 'static)) -> bool {
        is_stale(error)
    }
}

forward! {
    Unpooled: |conn| &mut Session { client: &conn.0, cache: None },
    PoolClient: |conn| &mut Session { client: &conn.0, cache: Some(&conn.0.statement_cache) },
    deadpool_postgres::Transaction<'_>: |tx| &mut Session { client: tx.client(), cache: Some(&tx.statement_cache) },
    tokio_postgres::Transaction<'_>: |tx| &mut Session { client: tx.client(), cache: None },
}

impl Transaction for deadpool_postgres::Transaction<'_> {
    const QUEUES_STATEMENTS: bool = true;
}

impl Transaction for tokio_postgres::Transaction<'_> {
    const QUEUES_STATEMENTS: bool = true;
}

fn argument<'a>(value: &'a Value<'_>) -> (&'a (dyn ToSql + Sync), Type) {
    match value {
        Value::Uuid(uuid) => (uuid, Type::UUID),
        Value::BigInt(number) => (number, Type::INT8),
        Value::Text(text) => (text, Type::TEXT),
        Value::Bytes(bytes) => (bytes, Type::BYTEA),
        Value::Uuids(uuids) => (uuids, Type::UUID_ARRAY),
        Value::Texts(texts) => (texts, Type::TEXT_ARRAY),
    }
}

fn untyped<T: Copy>(arguments: &[(T, Type)]) -> Vec<T> {
    arguments.iter().map(|(value, _)| *value).collect()
}

fn read(row: &tokio_postgres::Row) -> Result<Row, Error> {
    let value = |(index, column): (usize, &tokio_postgres::Column)| {
        Ok(match *column.type_() {
            Type::UUID => Value::Uuid(row.try_get(index)?),
            Type::INT8 => Value::BigInt(row.try_get(index)?),
            Type::BYTEA => row.try_get::<_, Option<Vec<u8>>>(index)?.into(),
            _ => row.try_get::<_, Option<String>>(index)?.into(),
        })
    };
    row.columns().iter().enumerate().map(value).collect()
}

fn cause(error: &(dyn StdError + 'static)) -> Option<Cause> {
    if let Some(error) = error.downcast_ref::<DbError>() {
        return Some(Cause::Server(error.code().code().to_owned()));
    }
    let (error, is_connecting) = match error.downcast_ref::<PoolError>() {
        Some(PoolError::Backend(error)) => (error, true),
        Some(PoolError::Timeout(_)) => return Some(Cause::Driver(ErrorKind::Busy)),
        Some(_) => return Some(Cause::Driver(ErrorKind::Unavailable)),
        None => (error.downcast_ref::<Error>()?, false),
    };
    let is_io = || error.source().is_some_and(<dyn StdError>::is::<std::io::Error>);
    Some(match error.code() {
        Some(code) => Cause::Server(code.code().to_owned()),
        None if is_connecting || error.is_closed() || is_io() => Cause::Driver(ErrorKind::Unavailable),
        None => Cause::Driver(ErrorKind::Store),
    })
}

fn is_stale(error: &(dyn StdError + 'static)) -> bool {
    let server_error = match error.downcast_ref::<Error>() {
        Some(error) => error.as_db_error(),
        None => error.downcast_ref::<DbError>(),
    };
    server_error.is_some_and(|error| means_stale_statement(error.code().code(), error.routine()))
}
