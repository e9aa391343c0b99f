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

/// Caches the `idle_in_transaction_session_timeout` that the pool's connections already have. We compare our own
/// timeout with this value, so that we only ever lower the setting.
///
/// Comparing on the server would take a `SELECT`, which is slower than `SET` and takes a snapshot. A consumer may begin
/// a transaction while its previous one is still committing, and that snapshot would miss the commit.
#[derive(Default)]
pub(crate) struct ServerLimit(Mutex<Option<(Duration, Instant)>>);

impl ServerLimit {
    pub(crate) fn is_current(&self) -> bool {
        self.0.lock().is_some_and(|(_, read_at)| read_at.elapsed() < CACHE_TTL)
    }

    /// Reads the server's idle timeout into the cache. Call this before the store sets its own timeout in the
    /// transaction, or we would cache our own value. Uses `SHOW`, because a `SELECT` would take the transaction's
    /// snapshot too early.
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

/// Returns a query that sets the idle timeout to `limit`, unless the server's timeout is stricter. Use this for rare
/// transactions that all stores on a pool share. They can't use [`ServerLimit`], because that cache is per store.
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
