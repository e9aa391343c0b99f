//! Warns if the store closes suspiciously many connections because of stale prepared statements.
//!
//! A prepared statement becomes stale when its result columns change, and the store then closes the connection. That is
//! expected once per connection after a migration, but should not keep happening.

use std::collections::VecDeque;
use std::time::Duration;

use inbox_core::store::internal::LogThrottle;
use tokio::time::Instant;

/// The period over which closures are counted, and the minimum interval between warnings.
const WINDOW: Duration = Duration::from_mins(1);

/// The pool size to assume if the driver does not report one.
const DEFAULT_POOL_SIZE: usize = 10;

/// Tracks the connections that a store closed because of stale statements.
#[derive(Default)]
pub(crate) struct ChurnWarning {
    /// The latest closures, oldest first.
    closures: VecDeque<Instant>,
    warnings: LogThrottle,
}

impl ChurnWarning {
    pub(crate) fn record_closure(&mut self, pool_size: Option<usize>) {
        // After a migration, each pooled connection can hit a stale prepared statement and be closed once. The
        // threshold tolerates two migrations.
        let threshold = pool_size.unwrap_or(DEFAULT_POOL_SIZE).saturating_mul(2);
        self.closures.push_back(Instant::now());
        if self.closures.len() <= threshold {
            return;
        }
        let oldest = self.closures.pop_front();
        if oldest.is_some_and(|time| time.elapsed() < WINDOW) && self.warnings.allows(WINDOW) {
            tracing::warn!(
                code = "postgres_connection_churn",
                help = "No data is at risk. If several migrations just ran, do nothing. Otherwise, ask the developers \
                        whether a handler switches `search_path` between schemas whose tables differ. If so, migrate \
                        the remaining schemas, or qualify the handler's table names with their schema.",
                "closed more than {threshold} PostgreSQL connections within a minute because of stale prepared \
                 statements; reconnecting slows processing"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use inbox_test_support::Logs;

    use super::{ChurnWarning, WINDOW};

    #[tokio::test(start_paused = true)]
    async fn warns_once_in_each_minute_that_exceeds_the_threshold() {
        for (pool_size, threshold) in [(Some(2), 4), (None, 20)] {
            let (logs, _guard) = Logs::warnings();
            let mut churn = ChurnWarning::default();
            for (closures, total_warnings) in [(threshold, 0), (threshold, 0), (threshold + 1, 1), (100, 2), (1, 2)] {
                for _ in 0..closures {
                    churn.record_closure(pool_size);
                }
                assert_eq!(logs.count("code=postgres_connection_churn"), total_warnings);
                tokio::time::advance(WINDOW).await;
            }
        }
    }
}
