//! Detects the server's type, replication mode and capabilities.

use std::collections::HashMap;

use sqlx::mysql::MySqlRow;
use sqlx::{MySqlConnection, Row, raw_sql};

use super::idle::{self, IdleVariables};
use crate::error;

/// Reads the server settings that the store depends on. Unlike `SELECT @@name`, `SHOW VARIABLES` does not fail if a
/// variable does not exist.
pub(crate) const SETTINGS: &str = "\
SHOW VARIABLES WHERE variable_name LIKE 'rpl_semi_sync%' OR variable_name IN (
    'innodb_flush_log_at_trx_commit', 'version', 'log_bin', 'sync_binlog', 'group_replication_group_name',
    'wsrep_on', 'wsrep_auto_increment_control', 'wsrep_provider_options', 'sql_select_limit',
    'innodb_buffer_pool_size', 'wait_timeout') OR variable_name LIKE 'idle%transaction_timeout'";

pub(crate) const STATUS: &str = "\
SHOW GLOBAL STATUS WHERE variable_name LIKE 'Rpl_semi_sync%'
    OR variable_name IN ('wsrep_cluster_size', 'Slaves_connected')";

/// The index of the value column in the result of `SHOW VARIABLES` or `SHOW STATUS`.
pub(crate) const VALUE: usize = 1;

/// Server variables, keyed by lowercase name.
pub(crate) struct Variables(HashMap<String, String>);

impl Variables {
    pub(crate) async fn settings(conn: &mut MySqlConnection) -> sqlx::Result<Self> {
        Self::of(&raw_sql(SETTINGS).fetch_all(conn).await?)
    }

    pub(crate) fn of(rows: &[MySqlRow]) -> sqlx::Result<Self> {
        let mut variables = HashMap::new();
        for row in rows {
            let name: &str = row.try_get_unchecked(0)?;
            let value: Option<String> = row.try_get_unchecked(VALUE)?;
            variables.insert(name.to_lowercase(), value.unwrap_or_default());
        }
        Ok(Self(variables))
    }

    /// Returns a variable's value, or an empty string if the server has no such variable.
    pub(crate) fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    pub(crate) fn number(&self, name: &str) -> u64 {
        self.get(name).parse().unwrap_or_default()
    }

    pub(crate) fn is_on(&self, name: &str) -> bool {
        self.get(name) == "ON"
    }

    pub(crate) fn replication(&self) -> Replication {
        if self.is_on("wsrep_on") {
            Replication::Galera
        } else if !self.is_on("log_bin") {
            Replication::None
        } else if self.semi_sync().is_some() {
            Replication::SemiSync
        } else {
            Replication::Async
        }
    }

    /// If semi-synchronous replication is enabled, returns the prefix of its variables, which varies by server.
    pub(crate) fn semi_sync(&self) -> Option<&'static str> {
        ["rpl_semi_sync_master", "rpl_semi_sync_source"]
            .into_iter()
            .find(|prefix| self.is_on(&format!("{prefix}_enabled")))
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Replication {
    #[default]
    None,
    /// The server writes a binary log. If it has replicas, commits do not wait for them.
    Async,
    SemiSync,
    Galera,
}

impl Replication {
    /// Returns whether an administrator can change the replication mode without restarting the server.
    pub(crate) const fn can_change(self) -> bool {
        matches!(self, Self::Async | Self::SemiSync)
    }
}

/// The server capabilities that determine how the store begins and ends a transaction.
#[derive(Clone, Copy, Default)]
pub(crate) struct Features {
    pub(crate) replication: Replication,
    /// Whether `GET_LOCK` works. Some Galera versions reject it.
    pub(crate) has_named_locks: bool,
    /// Whether transactions begin with `XA START`. In an XA transaction, the server rejects a handler's own `COMMIT`,
    /// `ROLLBACK` or implicit commit.
    ///
    /// We use XA only on a standalone MariaDB server without a binary log:
    ///
    /// - With a binary log, a crash can leave XA transactions holding their locks until an administrator resolves them.
    /// - MySQL rejects temporary tables in XA transactions.
    /// - Galera does not support XA.
    pub(crate) uses_xa: bool,
    /// Whether `innodb_lock_wait_timeout` can be 0. MySQL waits for at least a second.
    pub(crate) can_write_without_waiting: bool,
    pub(crate) idle_variables: IdleVariables,
}

impl Features {
    pub(crate) async fn detect(conn: &mut MySqlConnection) -> sqlx::Result<Self> {
        let settings = Variables::settings(conn).await?;
        let lock = raw_sql("SELECT GET_LOCK('inbox', 0), RELEASE_LOCK('inbox')");
        let has_named_locks = match lock.execute(conn).await {
            Ok(_) => true,
            Err(error) if error::kind_of(&error).is_retryable() => return Err(error),
            Err(_) => false,
        };
        let is_mariadb = settings.get("version").contains("MariaDB");
        Ok(Self {
            replication: settings.replication(),
            has_named_locks,
            uses_xa: settings.replication() == Replication::None && is_mariadb,
            can_write_without_waiting: is_mariadb,
            idle_variables: IdleVariables(idle::VARIABLES.map(|name| settings.number(name) > 0)),
        })
    }
}
