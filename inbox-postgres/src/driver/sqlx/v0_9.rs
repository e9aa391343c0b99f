//! sqlx 0.9.

use std::sync::LazyLock;
use std::task::{Context, Poll, Waker};

use sqlx::error::DatabaseError;
use sqlx::pool::PoolConnection;
use sqlx::postgres::{PgArguments, PgColumn, PgDatabaseError, PgListener, PgRow, PgTypeInfo};
use sqlx::query::Query as SqlxQuery;
use sqlx::{
    Acquire, AssertSqlSafe as trusted, Column, Connection as SqlxConnection, Error, Executor, PgConnection, PgPool,
    Postgres, Row as SqlxRow, SqlSafeStr, Transaction as SqlxTransaction, Type, TypeInfo, query, raw_sql,
};

use crate::driver::Transaction;

#[path = "any_version.rs"]
pub(in crate::driver) mod any_version;

/// Queues a `ROLLBACK` indirectly: sqlx rejects `begin_with` inside a transaction, and its drop guard then queues the
/// rollback.
async fn queue_rollback(conn: &mut PgConnection) {
    drop(conn.begin_with("").await);
}

impl Transaction for SqlxTransaction<'_, Postgres> {
    /// sqlx has no API for this, so we poll a prepare call with more parameters than the protocol allows. sqlx looks up
    /// its statement cache by SQL text alone, so a cached statement is returned at once. Any other statement fails
    /// before a request reaches the server.
    fn has_prepared(&mut self, sql: &str) -> bool {
        static TOO_MANY: LazyLock<Vec<PgTypeInfo>> =
            LazyLock::new(|| vec![<i64 as Type<Postgres>>::type_info(); 1 << 16]);
        let mut prepare = Executor::prepare_with(&mut **self, trusted(sql).into_sql_str(), &TOO_MANY);
        matches!(
            prepare.as_mut().poll(&mut Context::from_waker(Waker::noop())),
            Poll::Ready(Ok(_))
        )
    }
}
