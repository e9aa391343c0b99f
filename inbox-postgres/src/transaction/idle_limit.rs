//! Lets the server end a transaction whose client is frozen or cut off.

use std::time::{Duration, Instant};

use inbox_core::{BoxError, Result};
use parking_lot::Mutex;

use crate::connection::single_row;
use crate::driver::{Connection, Query};

const SETTING: &str = "idle_in_transaction_session_timeout";

/// How long it can take to notice that an administrator has changed the setting.
const CACHE_TTL: Duration = Duration::from_mins(5);

/// The idle limit that the pool's connections have anyway.
///
/// The server could compare it with the store's. But that takes a query, which is slower than `SET`, and would fix the snapshot
/// of a transaction that begins early.
#[derive(Default)]
pub(crate) struct ServerLimit(Mutex<Option<(Duration, Instant)>>);

impl ServerLimit {
    pub(crate) fn is_current(&self) -> bool {
        self.0.lock().is_some_and(|(_, read_at)| read_at.elapsed() < CACHE_TTL)
    }

    /// Asks in a transaction that has no limit of the store yet. `SHOW` takes no snapshot.
    pub(crate) async fn read(&self, conn: &mut impl Connection) -> Result<(), BoxError> {
        let rows = conn.query(Query::unprepared(format!("SHOW {SETTING}"))).await?;
        let shown: String = single_row(rows)?.take(0)?;
        *self.0.lock() = Some((parse(&shown).unwrap_or(Duration::MAX), Instant::now()));
        Ok(())
    }

    /// Returns a statement with its semicolon that sets `limit`, or nothing if the server's limit may be stricter.
    pub(crate) fn lower_to(&self, limit: Duration) -> String {
        let is_lower = self.0.lock().is_some_and(|(server_limit, _)| limit < server_limit);
        match i32::try_from(limit.as_millis()) {
            // PostgreSQL takes 0 for no limit.
            Ok(milliseconds) if is_lower => format!("SET LOCAL {SETTING} = {}; ", milliseconds.max(1)),
            _ => String::new(),
        }
    }
}

/// Returns a query that sets `limit` unless the server's is stricter, for a rare transaction that belongs to no single store.
pub(crate) fn lower_by_query(limit: Duration) -> String {
    let limit = limit.as_millis();
    format!(
        "SELECT set_config('{SETTING}', '{limit}', true) \
         WHERE current_setting('{SETTING}')::interval NOT BETWEEN '1ms' AND '{limit}ms'"
    )
}

/// Reads a value such as `2min`. Returns `None` for `0`, which is the only one without a unit.
fn parse(shown: &str) -> Option<Duration> {
    let (number, unit) = shown.split_at(shown.find(char::is_alphabetic)?);
    let unit = match unit {
        "ms" => Duration::from_millis(1),
        "s" => Duration::from_secs(1),
        "min" => Duration::from_mins(1),
        "h" => Duration::from_hours(1),
        "d" => Duration::from_hours(24),
        _ => return None,
    };
    unit.checked_mul(number.parse().ok()?)
}
