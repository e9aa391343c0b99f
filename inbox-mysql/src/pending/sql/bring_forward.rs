//! The statements that make postponed messages due.

use inbox_core::ConsumerGroup;
use inbox_core::uuid::Uuid;

use super::Statements;
use crate::schema::fragments::{EPOCH, NOW, are_messages, is_group, literal, time};

impl Statements {
    /// Selects the ids and due times of messages postponed with `reason`, without locking. `from` is the earliest due
    /// time to include, in microseconds since 1970.
    pub(crate) fn find_postponed(&self, group: &ConsumerGroup, reason: &str, from: i64, limit: u32) -> String {
        let table = &self.table;
        let is_group = is_group(group);
        let is_postponed = is_postponed(reason);
        let from = time(from);
        format!(
            "SELECT event_id, TIMESTAMPDIFF(MICROSECOND, {EPOCH}, available_at) FROM {table} FORCE INDEX (by_due_time) \
             WHERE {is_group} AND {is_postponed} AND available_at >= {from} ORDER BY available_at LIMIT {limit}"
        )
    }

    /// Locks the given messages that are still postponed and selects their ids, skipping rows that are already locked.
    pub(crate) fn lock_postponed(&self, group: &ConsumerGroup, reason: &str, ids: &[Uuid]) -> String {
        let table = &self.table;
        let has_ids = are_messages(group, ids);
        let is_postponed = is_postponed(reason);
        format!(
            "SELECT event_id FROM {table} FORCE INDEX (PRIMARY) WHERE {has_ids} AND {is_postponed} FOR UPDATE SKIP LOCKED"
        )
    }

    pub(crate) fn make_due(&self, group: &ConsumerGroup, ids: &[Uuid]) -> String {
        let table = &self.table;
        let has_ids = are_messages(group, ids);
        format!("UPDATE {table} FORCE INDEX (PRIMARY) SET available_at = {NOW} WHERE {has_ids}")
    }
}

fn is_postponed(reason: &str) -> String {
    format!(
        "state = 'waiting' AND available_at > {NOW} AND CAST(error AS BINARY) = {}",
        literal(reason)
    )
}
