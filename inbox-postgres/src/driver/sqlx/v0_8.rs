//! sqlx 0.8.

use std::convert::identity as trusted;
use std::future::{Ready, ready};

use sqlx_core_0_8::acquire::Acquire;
use sqlx_core_0_8::column::Column;
use sqlx_core_0_8::connection::Connection as SqlxConnection;
use sqlx_core_0_8::error::{DatabaseError, Error};
use sqlx_core_0_8::executor::Executor;
use sqlx_core_0_8::pool::PoolConnection;
use sqlx_core_0_8::query::{Query as SqlxQuery, query};
use sqlx_core_0_8::raw_sql::raw_sql;
use sqlx_core_0_8::row::Row as SqlxRow;
use sqlx_core_0_8::transaction::{Transaction as SqlxTransaction, TransactionManager};
use sqlx_core_0_8::type_info::TypeInfo;
use sqlx_postgres_0_8::{
    PgArguments, PgColumn, PgConnection, PgDatabaseError, PgListener, PgPool, PgRow, PgTransactionManager, Postgres,
};

use crate::driver::Transaction;

#[path = "any_version.rs"]
mod any_version;

fn queue_rollback(conn: &mut PgConnection) -> Ready<()> {
    PgTransactionManager::start_rollback(conn);
    ready(())
}

/// sqlx 0.8 can't tell us whether a statement is already prepared. We must therefore assume that any enqueue can be
/// cancelled before its statement is sent, and spend two extra round trips to make the commit fail in that case.
impl Transaction for SqlxTransaction<'_, Postgres> {}
