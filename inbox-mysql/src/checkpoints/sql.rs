//! SQL for the checkpoints table.

use inbox_core::{CheckpointSwap, ConsumerGroup, Key};

use crate::connection::server::Replication;
use crate::schema::Schema;
use crate::schema::fragments::{EPOCH, NOW, is_group, is_message, literal, time};

pub(crate) fn create(schema: &Schema) -> String {
    format!(
        "\
CREATE TABLE IF NOT EXISTS {} (
    consumer_group VARBINARY(255) NOT NULL,
    name           VARBINARY(64) NOT NULL,
    content        MEDIUMBLOB NOT NULL,
    PRIMARY KEY (consumer_group, name)
) ENGINE = InnoDB;
",
        schema.checkpoints
    )
}

/// Selects one row whose columns together form the timeline: an identifier that changes when the database may have lost
/// commits, such as after a restart or failover.
pub(crate) fn timeline(schema: &Schema, replication: Replication) -> String {
    if replication == Replication::Galera {
        // Both values are the same on every node. `wsrep_cluster_conf_id` changes whenever a node joins or leaves.
        let [cluster, members] = ["wsrep_cluster_state_uuid", "wsrep_cluster_conf_id"].map(status);
        return format!("SELECT {cluster}, {members}");
    }
    // The server's start time reveals a restart. `UNIX_TIMESTAMP() - Uptime` gives exactly the same second every time,
    // because both values are measured at the start of the statement. The records table's `create_time` reveals that a
    // dump was restored.
    format!(
        "SELECT @@hostname, @@port, @@server_id, /*!80000 @@server_uuid, */ UNIX_TIMESTAMP() - {}, \
                     (SELECT UNIX_TIMESTAMP(create_time) FROM information_schema.tables WHERE {})",
        status("Uptime"),
        schema.is_table
    )
}

/// Selects the server's time in microseconds since 1970, then the name and content of each of the group's rows whose
/// name starts with `prefix`.
pub(crate) fn read(schema: &Schema, group: &ConsumerGroup, prefix: &str) -> [String; 2] {
    let first = literal(prefix);
    let end = literal([prefix.as_bytes(), &[0xff]].concat());
    [
        format!("SELECT TIMESTAMPDIFF(MICROSECOND, {EPOCH}, {NOW})"),
        format!(
            "SELECT name, content FROM {} WHERE {} AND name >= {first} AND name < {end}",
            schema.checkpoints,
            is_group(group)
        ),
    ]
}

/// Builds a compare-and-swap on a checkpoint row. If the row does not match `swap.expected`, the statement affects no
/// rows or fails with a duplicate key error.
pub(crate) fn swap(schema: &Schema, group: &ConsumerGroup, swap: CheckpointSwap<'_>) -> String {
    let table = &schema.checkpoints;
    let name = literal(swap.name);
    let new = swap.new.map(literal);
    let Some(expected) = swap.expected.map(literal) else {
        let group = literal(group.as_str());
        let new = new.unwrap_or_else(|| "NULL".into());
        return format!("INSERT INTO {table} (consumer_group, name, content) VALUES ({group}, {name}, {new})");
    };
    let is_expected = format!("{} AND name = {name} AND content = {expected}", is_group(group));
    match new {
        Some(new) => format!("UPDATE {table} SET content = {new} WHERE {is_expected}"),
        None => format!("DELETE FROM {table} WHERE {is_expected}"),
    }
}

/// Returns statements that fail if the checkpoints table, a column or a privilege is missing. They lock and change
/// nothing.
pub(crate) fn probe_privileges(schema: &Schema) -> [String; 4] {
    let table = &schema.checkpoints;
    [
        format!("SELECT consumer_group, name, content FROM {table} WHERE FALSE"),
        format!("INSERT INTO {table} (consumer_group, name, content) SELECT x'00', x'00', x'00' FROM DUAL WHERE FALSE"),
        format!("UPDATE {table} SET content = content WHERE FALSE"),
        format!("DELETE FROM {table} WHERE FALSE"),
    ]
}

/// Sets a record's `processed_at` to `new` if it equals `expected`, then selects the stored value. All times are in
/// microseconds since 1970.
pub(crate) fn redate(schema: &Schema, key: &Key, expected: i64, new: i64) -> [String; 2] {
    let table = &schema.table;
    let is_key = is_message(key.group(), key.id().as_uuid());
    let [expected, new] = [expected, new].map(time);
    [
        format!(
            "UPDATE {table} FORCE INDEX (PRIMARY) SET processed_at = {new} WHERE {is_key} AND processed_at = {expected}"
        ),
        format!("SELECT TIMESTAMPDIFF(MICROSECOND, {EPOCH}, processed_at) FROM {table} WHERE {is_key}"),
    ]
}

/// Selects a row if the group has processed any message, that is, if it has a record whose message is not in the
/// pending table.
pub(crate) fn any_processed(schema: &Schema, group: &ConsumerGroup) -> String {
    let table = &schema.table;
    let not_pending = schema.not_pending();
    let is_group = is_group(group);
    format!("SELECT 1 FROM {table} r WHERE {is_group} AND {not_pending} ORDER BY processed_at LIMIT 1")
}

/// Returns a subquery for a global status variable. MariaDB and MySQL expose these in different tables, neither of
/// which requires a privilege.
fn status(name: &str) -> String {
    format!(
        "(SELECT variable_value FROM /*M! information_schema.global_status */ \
             /*!80000 performance_schema.global_status */ WHERE variable_name = '{name}')"
    )
}
