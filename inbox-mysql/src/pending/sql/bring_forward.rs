//! The statements that make postponed messages due.

use inbox_core::ConsumerGroup;
use inbox_core::uuid::Uuid;

use super::fragments::{EPOCH, NOW, are_messages, is_group, literal, time};

pub(crate) struct BringForward {
    table: String,
}

impl BringForward {
    pub(super) fn new(table: &str) -> Self {
        Self {
            table: table.to_owned(),
        }
    }

    /// Selects ids and due times, without a lock. `from` is in microseconds since 1970.
    pub(crate) fn find(&self, group: &ConsumerGroup, reason: &str, from: i64, limit: u32) -> String {
        let (table, is_group, is_postponed, from) = (&self.table, is_group(group), is_postponed(reason), time(from));
        format!(
            "SELECT event_id, TIMESTAMPDIFF(MICROSECOND, {EPOCH}, available_at) FROM {table} FORCE INDEX (by_due_time) \
             WHERE {is_group} AND {is_postponed} AND available_at >= {from} ORDER BY available_at LIMIT {limit}"
        )
    }

    /// Locks those that are still postponed, unless another transaction has locked them. Selects their ids.
    pub(crate) fn lock(&self, group: &ConsumerGroup, reason: &str, ids: &[Uuid]) -> String {
        let (table, are_these, is_postponed) = (&self.table, are_messages(group, ids), is_postponed(reason));
        format!(
            "SELECT event_id FROM {table} FORCE INDEX (PRIMARY) WHERE {are_these} AND {is_postponed} FOR UPDATE SKIP LOCKED"
        )
    }

    pub(crate) fn change(&self, group: &ConsumerGroup, ids: &[Uuid]) -> String {
        let (table, are_these) = (&self.table, are_messages(group, ids));
        format!("UPDATE {table} FORCE INDEX (PRIMARY) SET available_at = {NOW} WHERE {are_these}")
    }
}

fn is_postponed(reason: &str) -> String {
    format!(
        "state = 'waiting' AND available_at > {NOW} AND CAST(error AS BINARY) = {}",
        literal(reason)
    )
}
