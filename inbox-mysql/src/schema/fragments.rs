//! Parts that several statements share, and how values get into statements.

use std::sync::Arc;

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Key};
use sqlx::mysql::MySqlArguments;
use sqlx::query::Query;
use sqlx::{AssertSqlSafe, MySql, SqlSafeStr, SqlStr};

pub(crate) type MySqlQuery = Query<'static, MySql, MySqlArguments>;

pub(super) const NOW: &str = "UTC_TIMESTAMP(6)";

/// The time of a record. It is a whole millisecond, because some older programs recognise their own records by the
/// digits after that.
pub(super) const TIME: &str = "UTC_TIMESTAMP(3)";

pub(super) const EPOCH: &str = "TIMESTAMP'1970-01-01 00:00:00'";

/// A parameter for bytes that may be empty. In MariaDB's mode `EMPTY_STRING_IS_NULL`, these arrive as NULL.
pub(super) const BYTES: &str = "COALESCE(?, x'')";

/// The state that users see. A dead letter that blocks its key is stored as a [`Blocker`](inbox_core::store::Blocker), without
/// a due time.
pub(super) const STATE: &str = "IF(state IN ('waiting', 'running') AND available_at IS NULL, 'dead', state)";

/// Selects the message that [`bind_key`] binds.
pub(super) const IS_KEY: &str = "event_id = ? AND consumer_group = ?";

/// Returns a hexadecimal literal such as `x'0f'`, which is safe in SQL whatever the bytes are.
pub(crate) fn literal(bytes: impl AsRef<[u8]>) -> String {
    format!("x'{}'", hex::encode(bytes))
}

/// Returns a list of [literals](literal).
pub(super) fn literals(values: &[impl AsRef<[u8]>]) -> String {
    values.iter().map(literal).collect::<Vec<_>>().join(", ")
}

/// Returns the time that is this many microseconds after 1970.
pub(super) fn time(micros: i64) -> String {
    format!("{EPOCH} + INTERVAL {micros} MICROSECOND")
}

pub(super) fn is_group(group: &ConsumerGroup) -> String {
    format!("consumer_group = {}", literal(group.as_str()))
}

pub(super) fn is_message(group: &ConsumerGroup, id: Uuid) -> String {
    format!("event_id = {} AND {}", literal(id), is_group(group))
}

pub(super) fn are_messages(group: &ConsumerGroup, ids: &[Uuid]) -> String {
    format!("event_id IN ({}) AND {}", literals(ids), is_group(group))
}

/// Makes a statement cheap to clone.
pub(super) fn shared(sql: String) -> SqlStr {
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
