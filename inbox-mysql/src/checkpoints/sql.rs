//! The table of checkpoints, and its statements.

use inbox_core::{CheckpointSwap, ConsumerGroup};

use super::fragments::{EPOCH, NOW, is_group, literal};
use super::schema::Schema;
use crate::server::Replication;

pub(crate) struct Checkpoints {
    table: String,
    timeline_of_server: String,
    timeline_of_cluster: String,
}

impl Checkpoints {
    pub(super) fn new(schema: &Schema) -> Self {
        Self {
            table: schema.checkpoints.clone(),
            // The server counts its uptime to the beginning of the statement, so the difference is exactly the second in
            // which it started. Restoring a dump creates the table of records again.
            timeline_of_server: format!(
                "SELECT @@hostname, @@port, @@server_id, /*!80000 @@server_uuid, */ UNIX_TIMESTAMP() - {}, \
                     (SELECT UNIX_TIMESTAMP(create_time) FROM information_schema.tables WHERE {})",
                status("Uptime"),
                schema.is_table
            ),
            // The nodes agree on these. The second changes whenever one joins or leaves.
            timeline_of_cluster: format!(
                "SELECT {}, {}",
                status("wsrep_cluster_state_uuid"),
                status("wsrep_cluster_conf_id")
            ),
        }
    }

    pub(crate) fn create(&self) -> String {
        format!(
            "\
CREATE TABLE IF NOT EXISTS {} (
    consumer_group VARBINARY(255) NOT NULL,
    name           VARBINARY(64) NOT NULL,
    content        MEDIUMBLOB NOT NULL,
    PRIMARY KEY (consumer_group, name)
) ENGINE = InnoDB;
",
            self.table
        )
    }

    /// Selects one row, whose columns together are the timeline.
    pub(crate) fn timeline(&self, replication: Replication) -> String {
        match replication {
            Replication::Galera => self.timeline_of_cluster.clone(),
            _ => self.timeline_of_server.clone(),
        }
    }

    /// Selects the time in microseconds since 1970, and then the names and texts.
    pub(crate) fn read(&self, group: &ConsumerGroup, prefix: &str) -> [String; 2] {
        let (first, end) = (literal(prefix), literal([prefix.as_bytes(), &[0xff]].concat()));
        [
            format!("SELECT TIMESTAMPDIFF(MICROSECOND, {EPOCH}, {NOW})"),
            format!(
                "SELECT name, content FROM {} WHERE {} AND name >= {first} AND name < {end}",
                self.table,
                is_group(group)
            ),
        ]
    }

    /// Changes no row, or fails with a duplicate key, unless the row is as expected.
    pub(crate) fn swap(&self, group: &ConsumerGroup, swap: CheckpointSwap<'_>) -> String {
        let (table, name, new) = (&self.table, literal(swap.name), swap.new.map(literal));
        let Some(expected) = swap.expected.map(literal) else {
            let (group, new) = (literal(group.as_str()), new.unwrap_or_else(|| "NULL".into()));
            return format!("INSERT INTO {table} (consumer_group, name, content) VALUES ({group}, {name}, {new})");
        };
        let is_expected = format!("{} AND name = {name} AND content = {expected}", is_group(group));
        match new {
            Some(new) => format!("UPDATE {table} SET content = {new} WHERE {is_expected}"),
            None => format!("DELETE FROM {table} WHERE {is_expected}"),
        }
    }

    /// Fails if the table, a column or a privilege is missing. Locks and changes nothing.
    pub(crate) fn try_privileges(&self) -> [String; 4] {
        let table = &self.table;
        [
            format!("SELECT consumer_group, name, content FROM {table} WHERE FALSE"),
            format!(
                "INSERT INTO {table} (consumer_group, name, content) SELECT x'00', x'00', x'00' FROM DUAL WHERE FALSE"
            ),
            format!("UPDATE {table} SET content = content WHERE FALSE"),
            format!("DELETE FROM {table} WHERE FALSE"),
        ]
    }
}

/// An expression for a status variable. Both tables need no privilege.
fn status(name: &str) -> String {
    format!(
        "(SELECT variable_value FROM /*M! information_schema.global_status */ \
             /*!80000 performance_schema.global_status */ WHERE variable_name = '{name}')"
    )
}
