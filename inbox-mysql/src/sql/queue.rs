//! Statements that find out which pending messages are next. Each reads a limited range of one index.

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, PendingState};

use super::fragments::{EPOCH, NOW, is_group, is_message, literal, literals, time};

/// A position among the due messages.
#[derive(Clone, Copy, Default)]
pub(crate) struct Cursor {
    /// In microseconds since 1970.
    pub(crate) available_at: i64,
    pub(crate) position: i64,
}

pub(crate) struct Queue {
    table: String,
    /// The beginning of all queries, which select the same columns.
    select: String,
}

impl Queue {
    pub(super) fn new(table: &str) -> Self {
        Self {
            table: table.to_owned(),
            select: format!(
                "SELECT event_id, ordering_key, state, is_behind, TIMESTAMPDIFF(MICROSECOND, {EPOCH}, available_at), \
                     position, TIMESTAMPDIFF(MICROSECOND, {NOW}, available_at) FROM {table}"
            ),
        }
    }

    pub(crate) fn find(&self, group: &ConsumerGroup, id: Uuid) -> String {
        format!("{} WHERE {}", self.select, is_message(group, id))
    }

    /// Selects due messages that are not known to be behind another one, the oldest first.
    pub(crate) fn due(&self, group: &ConsumerGroup, state: PendingState, after: Cursor, limit: usize) -> String {
        let time = time(after.available_at);
        format!(
            "{} FORCE INDEX (by_turn) WHERE {} AND state = '{}' AND is_behind = FALSE AND available_at <= {NOW} \
                 AND (available_at > {time} OR available_at = {time} AND position > {}) \
             ORDER BY available_at, position LIMIT {limit}",
            self.select,
            is_group(group),
            state.as_str(),
            after.position
        )
    }

    /// Selects the running messages that have an ordering key and a valid lease.
    pub(crate) fn leased(&self, group: &ConsumerGroup) -> String {
        format!(
            "{} FORCE INDEX (by_turn) WHERE {} AND state = 'running' AND ordering_key IS NOT NULL AND token <> 0",
            self.select,
            is_group(group)
        )
    }

    /// Selects the first waiting or running messages of an ordering key whose position is greater than `after`.
    pub(crate) fn of_key(&self, group: &ConsumerGroup, key: &[u8], after: i64, limit: usize) -> String {
        let (select, key) = (self.by_ordering_key(group), literal(key));
        format!("{select} AND blocked_key = {key} AND position > {after} ORDER BY position LIMIT {limit}")
    }

    /// Selects one waiting or running message that has any of these ordering keys.
    pub(crate) fn of_any_key(&self, group: &ConsumerGroup, keys: &[&[u8]]) -> String {
        format!(
            "{} AND blocked_key IN ({}) LIMIT 1",
            self.by_ordering_key(group),
            literals(keys)
        )
    }

    /// Selects waiting or running messages in the order of their keys.
    pub(crate) fn of_next_keys(&self, group: &ConsumerGroup, after: Option<&[u8]>, limit: usize) -> String {
        let select = self.by_ordering_key(group);
        let is_next = after.map_or("IS NOT NULL".to_owned(), |key| format!("> {}", literal(key)));
        format!("{select} AND blocked_key {is_next} ORDER BY blocked_key, position LIMIT {limit}")
    }

    pub(crate) fn set_behind(&self, group: &ConsumerGroup, id: Uuid, is_behind: bool) -> String {
        format!(
            "UPDATE {} FORCE INDEX (PRIMARY) SET is_behind = {is_behind} WHERE {}",
            self.table,
            is_message(group, id)
        )
    }

    fn by_ordering_key(&self, group: &ConsumerGroup) -> String {
        format!(
            "{} FORCE INDEX (by_ordering_key) WHERE {}",
            self.select,
            is_group(group)
        )
    }
}
