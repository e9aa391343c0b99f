//! Sets `idle_in_transaction_session_timeout`, so that the server aborts a transaction whose client is frozen or
//! unreachable.

use std::time::{Duration, Instant};

use inbox_core::{BoxError, Result};
use parking_lot::Mutex;

use crate::connection::single_row;
use crate::driver::{Connection, Query};

const SETTING: &str = "idle_in_transaction_session_timeout";

/// How long we cache the server's setting, and so how long it can take to notice that an administrator has changed it.
const CACHE_TTL: Duration = Duration::from_mins(5);

/// A cache of the idle timeout that is already configured for the pool's connections, so that we never raise it.
///
/// The server could compare the two timeouts itself, but that requires a query. A query is slower than `SET`, and would
/// take a snapshot in a transaction that begins early, while its predecessor is still committing.
#[derive(Default)]
pub(crate) struct ServerLimit(Mutex<Option<(Duration, Instant)>>);

impl ServerLimit {
    pub(crate) fn is_current(&self) -> bool {
        self.0.lock().is_some_and(|(_, read_at)| read_at.elapsed() < CACHE_TTL)
    }

    /// Reads the setting into the cache. The store must not have overridden it in this transaction yet. Uses `SHOW`,
    /// which takes no snapshot.
    pub(crate) async fn read(&self, conn: &mut impl Connection) -> Result<(), BoxError> {
        let rows = conn.query(Query::unprepared(format!("SHOW {SETTING}"))).await?;
        let shown: String = single_row(rows)?.take(0)?;
        *self.0.lock() = Some((parse(&shown).unwrap_or(Duration::MAX), Instant::now()));
        Ok(())
    }

    /// Returns a `SET LOCAL` statement, ending in a semicolon, that lowers the idle timeout to `limit`. Returns an
    /// empty string if the server's timeout is unknown or at least as strict.
    pub(crate) fn lower_to(&self, limit: Duration) -> String {
        let is_lower = self.0.lock().is_some_and(|(server_limit, _)| limit < server_limit);
        match i32::try_from(limit.as_millis()) {
            // Use at least 1 ms, because PostgreSQL treats 0 as no timeout.
            Ok(milliseconds) if is_lower => format!("SET LOCAL {SETTING} = {}; ", milliseconds.max(1)),
            _ => String::new(),
        }
    }
}

/// Returns a query that sets the idle timeout to `limit` unless the server's is stricter. This is for rare transactions
/// that don't belong to a single store, and so have no [`ServerLimit`] cache.
pub(crate) fn lower_by_query(limit: Duration) -> String {
    let limit = limit.as_millis();
    format!(
        "SELECT set_config('{SETTING}', '{limit}', true) \
         WHERE current_setting('{SETTING}')::interval NOT BETWEEN '1ms' AND '{limit}ms'"
    )
}

/// Parses a `SHOW` value such as `2min`. Returns `None` for `0` (no timeout), the only value without a unit.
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
