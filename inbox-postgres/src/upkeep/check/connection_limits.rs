//! Warns if a `CONNECTION LIMIT` is exhausted, or too low for the pool plus our dedicated connections. Without this
//! warning, the user would only see pool timeouts.

use std::sync::atomic::Ordering;

use inbox_core::{Health, Result};

use crate::connection::columns;
use crate::driver::{Pool, Query};
use crate::transaction::PostgresTx;
use crate::upkeep::Maintenance;

/// The number of connections outside the pool: one each for renewing leases, interrupting statements, and waiting for
/// standbys.
const SPARES: i64 = 3;

/// The additional connections for notifications: one for `NOTIFY` and one for `LISTEN`.
const SPARES_FOR_WAKEUPS: i64 = 2;

/// Returns the connection limits of the current role and database: the limit's owner, its value, and the number of open
/// connections that count toward it. Returns nothing for superusers, who are exempt.
pub(crate) const LIMITS: &str = "\
SELECT owner, allowed::bigint, used FROM (
    SELECT format('ROLE %I', rolname), rolconnlimit, (SELECT count(*) FROM pg_stat_activity WHERE usesysid = r.oid)
    FROM pg_roles r WHERE rolname = session_user
    UNION ALL
    SELECT format('DATABASE %I', datname), datconnlimit,
        (SELECT count(*) FROM pg_stat_activity WHERE datid = d.oid AND usesysid IS NOT NULL)
    FROM pg_database d WHERE datname = current_database()
) AS limits (owner, allowed, used)
WHERE allowed >= 0 AND NOT (SELECT rolsuper FROM pg_roles WHERE rolname = session_user)";

columns! { limit_row { OWNER, ALLOWED, USED } }

impl<P: Pool> Maintenance<'_, P> {
    pub(crate) async fn check_connection_limits(&self, tx: &mut PostgresTx<P>, health: &mut Health) -> Result<()> {
        let pool = self.db.pool.connection_limit().and_then(|size| size.try_into().ok());
        let spares = SPARES + SPARES_FOR_WAKEUPS * i64::from(self.messages.has_wakeups());
        let needed = spares.saturating_add(pool.unwrap_or(1));
        for mut row in tx.rows(Query::unprepared(LIMITS)).await? {
            let owner: String = row.take(limit_row::OWNER)?;
            let allowed: i64 = row.take(limit_row::ALLOWED)?;
            let used: i64 = row.take(limit_row::USED)?;
            if allowed < needed || used >= allowed {
                health.warning(
                    format!(
                        "the CONNECTION LIMIT of {owner} is {allowed}, and {used} are open; this process alone can \
                         need {needed}, of which {spares} are outside its pool, so handlers may be unable to get a \
                         connection"
                    ),
                    format!(
                        "raise it with ALTER {owner} CONNECTION LIMIT, make the pools smaller, or save \
                         {SPARES_FOR_WAKEUPS} connections per pool with `wakeups(false)`"
                    ),
                );
            }
        }
        Ok(())
    }

    /// Logs any connection limit warnings, once per store. The query can fail, so the caller must roll back `tx`
    /// afterwards.
    pub(crate) async fn warn_of_connection_limits(&self, tx: &mut PostgresTx<P>) {
        if self.state.has_seen_connection_limits.swap(true, Ordering::Relaxed) {
            return;
        }
        let mut health = Health::new();
        let checked = self.check_connection_limits(tx, &mut health).await;
        log_findings(checked, &health);
    }
}

fn log_findings(checked: Result<()>, health: &Health) {
    // Ignore a failure, because consumers don't need access to these catalogs.
    if let Err(error) = checked {
        tracing::debug!(%error, "cannot read the limits of connections");
    }
    for finding in health.findings() {
        tracing::warn!(
            code = "postgres_connection_limit",
            reason = %finding.problem,
            help = format!("`reason` has the numbers. To fix this, {}.", finding.remedy),
            "a PostgreSQL `CONNECTION LIMIT` is too low or used up, so handlers may stall waiting for a connection"
        );
    }
}
