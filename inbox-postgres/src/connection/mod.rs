//! Pooled and dedicated connections, and helpers for reading result rows.

mod any_pool;
mod borrowed;
mod churn;
mod spares;
mod table_size;

use std::time::{Duration, SystemTime};

use inbox_core::{Error, ErrorKind, Result, from_ticks, to_ticks};

pub(crate) use self::any_pool::AnyPool;
pub(crate) use self::borrowed::{Borrowed, SingleQuery};
pub(crate) use self::churn::ChurnWarning;
pub(crate) use self::spares::{Registry, Spares};
pub(crate) use self::table_size::TableSize;
use crate::driver::{Column, Connection, Query, Row};
use crate::error;

/// Declares a module with one index constant per column of a result row. With `after other_row`, the indexes continue
/// after the columns of `other_row`.
macro_rules! columns {
    ($row:ident $(after $first:ident)? { $($(#[$doc:meta])* $column:ident),+ $(,)? }) => {
        #[allow(dead_code, non_camel_case_types, clippy::upper_case_acronyms, reason = "the enum only counts")]
        pub(crate) mod $row {
            enum Number { $($column,)+ End }
            const START: usize = 0 $(+ super::$first::END)?;
            $($(#[$doc])* pub(crate) const $column: usize = START + Number::$column as usize;)+
            pub(crate) const END: usize = START + Number::End as usize;
        }
    };
}

pub(crate) use columns;

const MICROSECOND: Duration = Duration::from_micros(1);

/// Runs a query on any connection.
pub(crate) async fn rows<C: Connection>(conn: &mut C, query: Query<'_>) -> Result<Vec<Row>> {
    query.debug_assert_complete();
    conn.query(query).await.map_err(error::from_statement::<C>)
}

/// Runs statements without arguments, and ignores their rows.
pub(crate) async fn run_statements<C: Connection>(conn: &mut C, statements: &str) -> Result<()> {
    conn.run(statements).await.map_err(error::from_statement::<C>)
}

/// Returns the row of a query that always returns exactly one.
pub(crate) fn single_row(rows: Vec<Row>) -> Result<Row> {
    let row = rows.into_iter().next();
    row.ok_or_else(|| Error::new(ErrorKind::Store, "the database returned no row"))
}

/// Collects the rows of a query with a single column.
pub(crate) fn values<T: Column, C: FromIterator<T>>(rows: Vec<Row>) -> Result<C> {
    rows.into_iter().map(|mut row| row.take(0)).collect()
}

/// Converts a time to microseconds since the Unix epoch, clamped to the years 1 to 9999, which both PostgreSQL and its
/// clients can represent.
pub(crate) fn ticks(time: SystemTime) -> i64 {
    to_ticks(time, MICROSECOND).clamp(-62_135_596_800_000_000, 253_402_300_799_999_999)
}

pub(crate) fn time(row: &mut Row, column: usize) -> Result<Option<SystemTime>> {
    let ticks: Option<i64> = row.take(column)?;
    Ok(ticks.and_then(|ticks| from_ticks(ticks, MICROSECOND)))
}
