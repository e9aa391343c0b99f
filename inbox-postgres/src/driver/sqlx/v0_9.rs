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

/// Queues a `ROLLBACK` for the connection's open transaction, through a side effect of `begin_with`. That call fails
/// inside a transaction, and sqlx cleans up after the failure by queuing a `ROLLBACK`.
async fn queue_rollback(conn: &mut PgConnection) {
    drop(conn.begin_with("").await);
}

impl Transaction for SqlxTransaction<'_, Postgres> {
    /// Checks whether `sql` is in sqlx's statement cache, which has no API for this.
    ///
    /// We ask sqlx to prepare `sql` with more parameters than the protocol allows. The cache is keyed by SQL text
    /// alone, so a cached statement succeeds at once. Any other statement fails before a request reaches the server.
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
