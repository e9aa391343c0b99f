//! Driver for diesel-async with a deadpool pool.

mod codes;

use std::error::Error as StdError;
use std::pin::pin;

use deadpool::managed::Manager as _;
use diesel::connection::TransactionManagerStatus;
use diesel::deserialize::{self, FromSql, QueryableByName};
use diesel::pg::Pg;
use diesel::query_builder::{AstPass, QueryFragment, QueryId};
use diesel::result::{ConnectionError::CouldntSetupConfiguration, Error as DieselError, QueryResult};
use diesel::row::{Field, NamedRow};
use diesel::sql_types::{Array, BigInt, Binary, Nullable, Text, Untyped, Uuid};
use futures_util::TryStreamExt;
use inbox_core::{BoxError, Error, ErrorKind, async_trait};

use super::{Cause, Connection, Listener, Pool, Query, Row, SpareConnection, Transaction, Value};
use crate::diesel_async::methods::{ExecuteDsl, LoadQuery};
use crate::diesel_async::pooled_connection::PoolError as ConnectError;
use crate::diesel_async::pooled_connection::deadpool::{Object, Pool as DieselPool, PoolError};
use crate::diesel_async::{AnsiTransactionManager, AsyncPgConnection, SimpleAsyncConnection, TransactionManager};

impl Pool for DieselPool<AsyncPgConnection> {
    type Connection = Object<AsyncPgConnection>;

    const PIPELINES: bool = true;

    const KEEPS_BUFFERS: bool = true;

    async fn acquire(&self) -> Result<Self::Connection, BoxError> {
        let mut conn = self.get().await?;
        // Check here and not in `begin`, because the store closes a connection on which `begin` fails. That would roll
        // back the test's fixtures, and the pool's next connection might really commit.
        if is_in_test_transaction(&mut conn) {
            let message = "the pool's connection is in a Diesel test transaction, so the inbox cannot begin and commit \
                           its own; use a pool without `begin_test_transaction`, and give each test its own database \
                           or schema";
            return Err(Error::new(ErrorKind::InvalidInput, message).into());
        }
        Ok(conn)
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

    fn infers_codes() -> bool {
        codes::are_inferred()
    }

    async fn open_spare(&self) -> Result<Option<SpareConnection>, BoxError> {
        if self.is_closed() {
            return Ok(None);
        }
        let conn = self.manager().create().await?;
        Ok(Some(SpareConnection::new(Unpooled(conn))))
    }

    async fn open_listener(&self) -> Result<Option<Box<dyn Listener>>, BoxError> {
        if self.is_closed() {
            return Ok(None);
        }
        Ok(Some(Box::new(Unpooled(self.manager().create().await?))))
    }

    async fn begin(conn: &mut Self::Connection, setup: &str) -> Result<(), BoxError> {
        Ok(AnsiTransactionManager::begin_transaction_sql(&mut **conn, &format!("BEGIN; {setup}")).await?)
    }

    async fn end(conn: &mut Self::Connection, statements: &str) -> Result<(), BoxError> {
        let status = AnsiTransactionManager::transaction_manager_status_mut(&mut **conn);
        let depth = status.transaction_depth().ok().flatten();
        if depth.is_some_and(|depth| depth.get() > 1) && statements.ends_with("COMMIT") {
            let message = "the handler has dropped the future of a nested transaction, which Diesel does not roll back; \
                           wait for nested transactions to finish, or return an error";
            return Err(Error::new(ErrorKind::Handler, message).into());
        }
        conn.run(statements).await?;
        // We ended the transaction with raw SQL, so Diesel still considers it open, and its pool would discard the
        // connection. Reset Diesel's state.
        *AnsiTransactionManager::transaction_manager_status_mut(&mut **conn) = TransactionManagerStatus::default();
        Ok(())
    }

    fn close(conn: Self::Connection) {
        drop(Object::take(conn));
    }
}

impl Connection for AsyncPgConnection {
    async fn query(&mut self, query: Query<'_>) -> Result<Vec<Row>, BoxError> {
        check_transaction(self)?;
        Raw(query).rows(self).await
    }

    async fn execute(&mut self, query: Query<'_>) -> Result<u64, BoxError> {
        check_transaction(self)?;
        Raw(query).changes(self).await
    }

    async fn run(&mut self, statements: &str) -> Result<(), BoxError> {
        Ok(self.batch_execute(statements).await?)
    }

    fn cause(error: &(dyn StdError + 'static)) -> Option<Cause> {
        cause(error)
    }

    fn is_stale(error: &(dyn StdError + 'static)) -> bool {
        is_stale(error)
    }
}

forward!(Object<AsyncPgConnection>: |conn| &mut **conn);

impl Transaction for AsyncPgConnection {
    const QUEUES_STATEMENTS: bool = true;
}

impl Transaction for Object<AsyncPgConnection> {
    const QUEUES_STATEMENTS: bool = true;
}

/// A connection outside the pool. Its transactions use raw SQL, so Diesel doesn't track them.
struct Unpooled(AsyncPgConnection);

impl Connection for Unpooled {
    async fn query(&mut self, query: Query<'_>) -> Result<Vec<Row>, BoxError> {
        Raw(query).rows(&mut self.0).await
    }

    async fn execute(&mut self, query: Query<'_>) -> Result<u64, BoxError> {
        Raw(query).changes(&mut self.0).await
    }

    async fn run(&mut self, statements: &str) -> Result<(), BoxError> {
        self.0.run(statements).await
    }

    fn cause(error: &(dyn StdError + 'static)) -> Option<Cause> {
        cause(error)
    }

    fn is_stale(error: &(dyn StdError + 'static)) -> bool {
        is_stale(error)
    }
}

#[async_trait]
impl Listener for Unpooled {
    async fn run(&mut self, statement: &str) -> Result<(), BoxError> {
        self.0.run(statement).await
    }

    async fn next_payload(&mut self) -> Result<Option<String>, BoxError> {
        let notification = pin!(self.0.notifications_stream()).try_next().await?;
        Ok(notification.map(|notification| notification.payload))
    }
}

/// Returns whether `conn` is in a transaction from `begin_test_transaction`. Diesel's flag for that is not part of its
/// stable API, but Diesel reports a connection with any other open transaction as broken.
fn is_in_test_transaction(conn: &mut AsyncPgConnection) -> bool {
    let depth = AnsiTransactionManager::transaction_manager_status_mut(conn).transaction_depth();
    matches!(depth, Ok(Some(_))) && !AnsiTransactionManager::is_broken_transaction_manager(conn)
}

/// Fails unless `conn` is in a transaction. The compiler can't check this, because Diesel uses the same type inside and
/// outside transactions.
///
/// Outside a transaction, a claim would commit at once. If processing then failed, the redelivered message would be
/// skipped as a duplicate.
fn check_transaction(conn: &mut AsyncPgConnection) -> Result<(), BoxError> {
    let depth = AnsiTransactionManager::transaction_manager_status_mut(conn).transaction_depth()?;
    let message = "no transaction is open on this connection; claim messages inside `transaction`";
    depth
        .map(drop)
        .ok_or_else(|| Error::new(ErrorKind::InvalidInput, message).into())
}

fn cause(error: &(dyn StdError + 'static)) -> Option<Cause> {
    let error = match error.downcast_ref::<PoolError>() {
        Some(PoolError::Backend(ConnectError::ConnectionError(CouldntSetupConfiguration(error)))) => error,
        Some(PoolError::Timeout(_)) => return Some(Cause::Driver(ErrorKind::Busy)),
        Some(_) => return Some(Cause::Driver(ErrorKind::Unavailable)),
        None => error.downcast_ref::<DieselError>()?,
    };
    Some(match error {
        DieselError::DatabaseError(kind, error) => match codes::of(*kind, &**error) {
            Some(code) => Cause::Server(code),
            None => Cause::Driver(ErrorKind::Unavailable),
        },
        DieselError::BrokenTransactionManager => Cause::Driver(ErrorKind::Unavailable),
        _ => Cause::Driver(ErrorKind::Store),
    })
}

/// Detects a prepared statement that a migration has invalidated. No version of Diesel exposes the error's routine
/// name, so we have to match the English message.
fn is_stale(error: &(dyn StdError + 'static)) -> bool {
    matches!(
        error.downcast_ref(),
        Some(DieselError::DatabaseError(_, error)) if error.message() == "cached plan must not change result type"
    )
}

/// Adapts a [`Query`] for Diesel. Unlike `diesel::sql_query`, this can be cached as a prepared statement.
struct Raw<'a>(Query<'a>);

// These methods avoid `RunQueryDsl`, because its trait bounds differ between diesel-async versions.
impl Raw<'_> {
    async fn rows(self, conn: &mut AsyncPgConnection) -> Result<Vec<Row>, BoxError> {
        let rows = LoadQuery::<_, Row>::internal_load(self, conn).await?;
        Ok(rows.try_collect().await?)
    }

    async fn changes(self, conn: &mut AsyncPgConnection) -> Result<u64, BoxError> {
        Ok(ExecuteDsl::execute(self, conn).await?.try_into()?)
    }
}

impl QueryFragment<Pg> for Raw<'_> {
    fn walk_ast<'b>(&'b self, mut out: AstPass<'_, 'b, Pg>) -> QueryResult<()> {
        if !self.0.prepared {
            out.unsafe_to_cache_prepared();
        }
        out.push_sql(&self.0.sql);
        for argument in &self.0.arguments {
            match argument {
                Value::Uuid(uuid) => out.push_bind_param_value_only::<Nullable<Uuid>, _>(uuid)?,
                Value::BigInt(number) => out.push_bind_param_value_only::<Nullable<BigInt>, _>(number)?,
                Value::Text(text) => out.push_bind_param_value_only::<Nullable<Text>, _>(text)?,
                Value::Bytes(bytes) => out.push_bind_param_value_only::<Nullable<Binary>, _>(bytes)?,
                Value::Uuids(uuids) => out.push_bind_param_value_only::<Array<Uuid>, _>(uuids)?,
                Value::Texts(texts) => out.push_bind_param_value_only::<Array<Text>, _>(texts)?,
            }
        }
        Ok(())
    }
}

impl QueryId for Raw<'_> {
    type QueryId = ();
    const HAS_STATIC_QUERY_ID: bool = false;
}

impl diesel::query_builder::Query for Raw<'_> {
    type SqlType = Untyped;
}

impl QueryableByName<Pg> for Row {
    fn build<'a>(row: &impl NamedRow<'a, Pg>) -> deserialize::Result<Self> {
        let value = |index| {
            let field = diesel::row::Row::get(row, index).ok_or("the row has no such column")?;
            let Some(value) = field.value() else {
                return Ok(Value::Text(None));
            };
            Ok(match value.get_oid().get() {
                2950 => Value::Uuid(Some(FromSql::<Uuid, Pg>::from_sql(value)?)),
                20 => Value::BigInt(Some(FromSql::<BigInt, Pg>::from_sql(value)?)),
                17 => <Vec<u8> as FromSql<Binary, Pg>>::from_sql(value)?.into(),
                _ => <String as FromSql<Text, Pg>>::from_sql(value)?.into(),
            })
        };
        (0..row.field_count()).map(value).collect()
    }
}
