//! [`SessionDefaults`] caches the settings with which the pool's connections begin a transaction. We use them to lower
//! `idle_in_transaction_session_timeout`, so that the server aborts a transaction whose client is frozen or
//! unreachable.

use std::time::{Duration, Instant};

use inbox_core::{BoxError, Result};
use parking_lot::Mutex;

use crate::connection::single_row;
use crate::driver::{Connection, Query};

const SETTING: &str = "idle_in_transaction_session_timeout";

/// How long we cache the settings, and so how long it can take to notice that an administrator has changed them.
const CACHE_TTL: Duration = Duration::from_mins(5);

/// Caches the idle timeout and the isolation level that the pool's connections have. We compare our own timeout with
/// the cached one, so that we only ever lower the setting. Comparing on the server would take a `SELECT`, which is
/// slower than `SET`.
#[derive(Default)]
pub(crate) struct SessionDefaults(Mutex<Option<Cached>>);

#[derive(Clone, Copy)]
struct Cached {
    idle_limit: Duration,
    is_read_committed: bool,
    read_at: Instant,
}

impl SessionDefaults {
    pub(crate) fn is_current(&self) -> bool {
        self.0.lock().is_some_and(|cached| cached.read_at.elapsed() < CACHE_TTL)
    }

    /// Returns whether handlers are known to run at READ COMMITTED.
    pub(crate) fn is_read_committed(&self) -> bool {
        self.0.lock().is_some_and(|cached| cached.is_read_committed)
    }

    /// Reads the settings into the cache. Call this before the store sets its own timeout in the transaction, or we
    /// would cache our own value.
    pub(crate) async fn read(&self, conn: &mut impl Connection) -> Result<(), BoxError> {
        let read = format!("SELECT current_setting('{SETTING}'), current_setting('default_transaction_isolation')");
        let mut row = single_row(conn.query(Query::unprepared(read)).await?)?;
        let (idle_limit, level): (String, String) = (row.take(0)?, row.take(1)?);
        *self.0.lock() = Some(Cached {
            idle_limit: parse(&idle_limit).unwrap_or(Duration::MAX),
            // PostgreSQL runs READ UNCOMMITTED as READ COMMITTED.
            is_read_committed: matches!(&*level, "read committed" | "read uncommitted"),
            read_at: Instant::now(),
        });
        Ok(())
    }

    /// Returns a `SET LOCAL` statement, ending in a semicolon, that lowers the idle timeout to `limit`, rounded up to
    /// whole seconds. Returns an empty string if the server's timeout is unknown or at least as strict.
    pub(crate) fn lower_to(&self, limit: Duration) -> String {
        // A limit that derives from a deadline varies from call to call, and `pg_stat_statements` keeps an entry for
        // each distinct `SET`. Use at least 1 s, because PostgreSQL treats 0 as no timeout.
        let milliseconds = limit.as_millis().max(1).next_multiple_of(1000);
        let is_lower = |cached: Cached| milliseconds < cached.idle_limit.as_millis();
        match i32::try_from(milliseconds) {
            Ok(milliseconds) if self.0.lock().is_some_and(is_lower) => {
                format!("SET LOCAL {SETTING} = {milliseconds}; ")
            }
            _ => String::new(),
        }
    }
}

/// Returns a query that sets the idle timeout to `limit`, unless the server's timeout is stricter. Use this for rare
/// transactions that all stores on a pool share. They can't use [`SessionDefaults`], which is per store.
pub(crate) fn lower_by_query(limit: Duration) -> String {
    let limit = limit.as_millis();
    format!(
        "SELECT set_config('{SETTING}', '{limit}', true) \
         WHERE current_setting('{SETTING}')::interval NOT BETWEEN '1ms' AND '{limit}ms'"
    )
}

/// Parses a setting such as `2min`. Returns `None` for `0` (no timeout), the only value without a unit.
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
