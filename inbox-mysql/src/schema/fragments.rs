//! Shared SQL fragments, and helpers for binding or inlining values.
//!
//! Statements that share a round trip cannot be prepared, so their values are inlined. We inline only numbers and
//! hexadecimal literals, never user-supplied text. sqlx logs inlined values, so a payload or a header must be bound, or
//! its statement [hidden](crate::connection::statement_log).
//!
//! A statement that may wait for locks selects its rows by primary key. See [`for_ids`].

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Key, to_ticks};
use sqlx::mysql::MySqlArguments;
use sqlx::query::Query;
use sqlx::{AssertSqlSafe, MySql, SqlSafeStr, SqlStr};

pub(crate) type MySqlQuery = Query<'static, MySql, MySqlArguments>;

pub(crate) const NOW: &str = "UTC_TIMESTAMP(6)";

/// The timestamp for a new record. Its microsecond digits are zero. In old records, those digits can hold a tag.
pub(crate) const TIME: &str = "UTC_TIMESTAMP(3)";

pub(crate) const EPOCH: &str = "TIMESTAMP'1970-01-01 00:00:00'";

/// A placeholder for a byte string that may be empty. MariaDB's `EMPTY_STRING_IS_NULL` mode turns an empty parameter
/// into NULL, so we convert it back.
pub(crate) const BYTES: &str = "COALESCE(?, x'')";

/// A condition that matches one message. Bind its parameters with [`bind_key`].
pub(crate) const IS_KEY: &str = "event_id = ? AND consumer_group = ?";

/// Returns a hexadecimal literal such as `x'0f'`, which is safe in SQL whatever the bytes are.
pub(crate) fn literal(bytes: impl AsRef<[u8]>) -> String {
    format!("x'{}'", hex::encode(bytes))
}

/// Returns a list of [literals](literal).
pub(crate) fn literals(values: &[impl AsRef<[u8]>]) -> String {
    values.iter().map(literal).collect::<Vec<_>>().join(", ")
}

/// Returns a SQL expression for the timestamp `micros` microseconds after 1970.
pub(crate) fn time(micros: i64) -> String {
    format!("{EPOCH} + INTERVAL {micros} MICROSECOND")
}

pub(crate) fn is_group(group: &ConsumerGroup) -> String {
    format!("consumer_group = {}", literal(group.as_str()))
}

pub(crate) fn is_message(group: &ConsumerGroup, id: Uuid) -> String {
    format!("event_id = {} AND {}", literal(id), is_group(group))
}

pub(crate) fn are_messages(group: &ConsumerGroup, ids: &[Uuid]) -> String {
    format!("event_id IN ({}) AND {}", literals(ids), is_group(group))
}

/// Makes a statement cheap to clone.
pub(crate) fn shared(sql: String) -> SqlStr {
    AssertSqlSafe(Arc::<str>::from(sql)).into_sql_str()
}

pub(crate) fn query(sql: &SqlStr) -> MySqlQuery {
    sqlx::query(sql.clone())
}

/// Returns a query whose first arguments are the message's id and group.
pub(crate) fn keyed(sql: &SqlStr, key: &Key) -> MySqlQuery {
    bind_key(query(sql), key)
}

/// Returns a query whose first argument is the group.
pub(crate) fn grouped(sql: &SqlStr, group: &ConsumerGroup) -> MySqlQuery {
    query(sql).bind(group.as_str().as_bytes())
}

pub(crate) fn bind_key(query: MySqlQuery, key: &Key) -> MySqlQuery {
    query.bind(key.id().as_uuid()).bind(key.group().as_str().as_bytes())
}

/// The maximum number of values after `IN`. Servers stop using the index for very long lists.
pub(crate) const MAX_IN_LIST: usize = 100;

/// Calls `build` to create locking or modifying statements for `ids`. With fewer than [`MAX_IN_LIST`] ids, each id gets
/// its own statement. Otherwise each statement gets an `IN` list of up to that many.
///
/// `IN` lists are much faster, but on a small table the server may execute them as a full scan and block on a row that
/// a handler has locked. We accept that risk only for many ids.
pub(crate) fn for_ids(ids: &[Uuid], build: impl Fn(&[Uuid]) -> String) -> Vec<String> {
    let size = if ids.len() < MAX_IN_LIST { 1 } else { MAX_IN_LIST };
    ids.chunks(size).map(build).collect()
}

pub(crate) const MICROSECOND: Duration = Duration::from_micros(1);

/// Converts a time to microseconds since 1970, clamped to the years 1 to 9999 that the server can represent.
pub(crate) fn ticks(time: SystemTime) -> i64 {
    to_ticks(time, MICROSECOND).clamp(-62_135_596_800_000_000, 253_402_300_799_999_999)
}

/// The lock to take when reading a record. A locking read sees the latest committed data instead of the transaction's
/// snapshot.
#[derive(Clone, Copy)]
pub(crate) enum ReadLock {
    None,
    Shared,
    Exclusive,
}

impl ReadLock {
    pub(crate) const fn clause(self) -> &'static str {
        match self {
            Self::None => "",
            Self::Shared => "LOCK IN SHARE MODE",
            Self::Exclusive => "FOR UPDATE",
        }
    }
}
