//! Looks for settings and tables with which PostgreSQL can lose commits or refuse claims.

use inbox_core::store::internal::{Consequence, answered};
use inbox_core::store::try_rollback;
use inbox_core::{ConsumerGroup, Health, Result, Severity, Transactions, try_tables};

use crate::connection::one;
use crate::driver::Pool;
use crate::error;
use crate::standby::{COMMITS_WAIT, REQUIRED, SEES_POSITIONS};
use crate::store::PostgresInbox;
use crate::tx::PostgresTx;

/// A problem that the server has if `condition` is true.
struct Rule {
    condition: String,
    severity: Severity,
    problem: &'static str,
    remedy: &'static str,
}

fn rules() -> [Rule; 8] {
    [
        Rule {
            condition: "current_setting('fsync') = 'off'".into(),
            severity: Severity::Fault,
            problem: "fsync is off: a crash of the machine can lose or corrupt committed data",
            remedy: "set fsync = on",
        },
        Rule {
            condition: "current_setting('synchronous_commit') = 'off'".into(),
            severity: Severity::Fault,
            problem: "synchronous_commit is off: a crash of the server can lose the effects of acknowledged messages",
            remedy: "set synchronous_commit = on for this role or database",
        },
        Rule {
            condition: "current_setting('server_encoding') NOT IN ('UTF8', 'SQL_ASCII')".into(),
            severity: Severity::Warning,
            problem: "the database's encoding is not UTF8: a consumer ends if it cannot store the error of a failed \
                      message",
            remedy: "use a database with the encoding UTF8",
        },
        Rule {
            // A sender with a database serves logical replication, and not a standby.
            condition: format!(
                "NOT {COMMITS_WAIT} AND NOT pg_is_in_recovery() AND (current_setting('synchronous_standby_names') <> ''
                 OR EXISTS (SELECT FROM pg_stat_replication JOIN pg_stat_activity USING (pid) WHERE datid IS NULL))"
            ),
            severity: Severity::Warning,
            problem: "the server has standbys, but commits do not wait for them: a failover can lose the effects of \
                      acknowledged messages",
            remedy: "set synchronous_standby_names, and synchronous_commit = on",
        },
        Rule {
            condition: format!("{COMMITS_WAIT} AND current_setting('synchronous_commit') = 'remote_write'"),
            severity: Severity::Warning,
            problem: "synchronous_commit is remote_write: a standby can lose commits if its machine crashes",
            remedy: "set synchronous_commit = on",
        },
        Rule {
            condition: format!("{COMMITS_WAIT} AND NOT {SEES_POSITIONS}"),
            severity: Severity::Warning,
            problem: "this role cannot see what the synchronous standbys have received: each commit waits for them \
                      twice, and a failover can lose a message if someone cancels these waits",
            remedy: "grant pg_read_all_stats to this role",
        },
        Rule {
            condition: "EXISTS (SELECT FROM pg_proc WHERE proname IN ('pg_cancel_backend', 'pg_terminate_backend')
                                AND NOT has_function_privilege(session_user, oid, 'EXECUTE'))"
                .into(),
            severity: Severity::Warning,
            problem: "the store cannot stop the statement of a cancelled handler: its messages stay locked meanwhile",
            remedy: "grant EXECUTE on pg_cancel_backend and pg_terminate_backend to the role that logs in",
        },
        Rule {
            // The listener sends a statement after ten seconds of silence. Servers before version 14 lack the setting.
            condition: "EXISTS (SELECT FROM pg_settings WHERE CASE name WHEN 'idle_session_timeout'
                                THEN setting::bigint BETWEEN 1 AND 14999 END)"
                .into(),
            severity: Severity::Warning,
            problem: "idle_session_timeout is below 15 seconds: the server ends the connection that listens for \
                      wake-ups, so new messages wait for the next poll",
            remedy: "set idle_session_timeout to 0, or to at least 15s, for this role",
        },
    ]
}

impl<P: Pool> PostgresInbox<P> {
    pub(crate) async fn health(&self) -> Result<Health> {
        let mut health = Health::new();
        if !self.guard.is_declared() {
            health.note(
                "unless the application sets `strict_transactions`, a handler that sends its own COMMIT or ROLLBACK can \
                 lose or repeat effects; set that option, or use only savepoints in handlers",
            );
        }
        self.check_language(&mut health).await?;
        let mut tx = self.begin_read_committed().await?;
        let mut examined = self.examine(&mut tx, &mut health).await;
        if examined.is_ok() {
            self.rollback(tx).await?;
            if health.is_healthy() {
                examined = try_rollback(self, &ConsumerGroup::internal()).await;
            }
        }
        Consequence::NoClaims.unless(answered(examined, error::is_from_server::<P::Connection>), &mut health)?;
        Ok(health)
    }

    async fn examine(&self, tx: &mut PostgresTx<P>, health: &mut Health) -> Result<()> {
        self.check_settings(tx, health).await?;
        self.check_connection_limits(tx, health).await?;
        for mut row in tx.rows(self.query(&self.sql.upkeep.unlogged)).await? {
            let table: String = row.take(0)?;
            health.fault(
                format!("the table {table} is unlogged: a crash of the server or a failover empties it"),
                format!("run ALTER TABLE {table} SET LOGGED"),
            );
        }
        self.require_current_version(tx).await?;
        self.check_access(tx, health).await?;
        if self.lacks_standbys(tx).await? {
            health.fault(
                "too few synchronous standbys are connected: commits wait until they are back",
                "start the standbys in synchronous_standby_names",
            );
            // The trial would wait for them too.
            return Ok(());
        }
        self.try_privileges(tx).await?;
        try_tables(self, tx).await?;
        self.check_positions(tx, health).await?;
        self.check_running_index(tx, health).await?;
        self.check_checkpoints(tx, health).await
    }

    async fn check_settings(&self, tx: &mut PostgresTx<P>, health: &mut Health) -> Result<()> {
        let rules = rules();
        let columns = rules.each_ref().map(|rule| format!("({})::text", rule.condition));
        let mut row = one(tx.rows(self.query(format!("SELECT {}", columns.join(", ")))).await?)?;
        for (column, rule) in rules.iter().enumerate() {
            if row.take(column)? {
                match rule.severity {
                    Severity::Fault => health.fault(rule.problem, rule.remedy),
                    Severity::Warning => health.warning(rule.problem, rule.remedy),
                }
            }
        }
        Ok(())
    }

    /// A role that may not see the states of standbys counts all of them.
    async fn lacks_standbys(&self, tx: &mut PostgresTx<P>) -> Result<bool> {
        let query = self.query(format!(
            "SELECT (CASE WHEN {COMMITS_WAIT} THEN {REQUIRED} > (
                 SELECT count(*) FROM pg_stat_replication WHERE sync_state IS DISTINCT FROM 'async') END IS TRUE)::text"
        ));
        one(tx.rows(query).await?)?.take(0)
    }
}
