//! SQL for choosing the next messages to dequeue. Each statement reads a bounded range of one index.

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, PendingState};

use super::Statements;
use crate::pending::bounds::Bounds;
use crate::schema::fragments::{EPOCH, NOW, are_messages, is_group, is_message, literal, literals, time};

/// A keyset pagination cursor over due messages.
#[derive(Clone, Copy, Default)]
pub(crate) struct Cursor {
    /// In microseconds since 1970.
    pub(crate) available_at: i64,
    pub(crate) position: i64,
}

impl Cursor {
    /// Returns the starting cursors of a search: one for running messages whose lease has expired, and one for waiting
    /// messages.
    pub(crate) fn at(bounds: Option<Bounds>) -> [Self; 2] {
        let times = bounds.map_or([0; 2], |bounds| [bounds.running, bounds.waiting]);
        times.map(|available_at| Self {
            available_at,
            position: 0,
        })
    }
}

/// How a locking read treats a row that another transaction has locked.
#[derive(Clone, Copy)]
pub(crate) enum IfLocked {
    Skip,
    Wait,
}

impl Statements {
    pub(crate) fn entry(&self, group: &ConsumerGroup, id: Uuid) -> String {
        format!("{} WHERE {}", self.entries, is_message(group, id))
    }

    /// Selects the server's time, and then at most one due message of each of these kinds:
    ///
    /// 1. Running, with an expired lease.
    /// 2. Waiting.
    /// 3. Marked as queued behind another message with its ordering key (`is_behind`).
    ///
    /// If `bounds` is given, the first two queries start at its due times, and the third is omitted.
    pub(crate) fn any_due(&self, group: &ConsumerGroup, bounds: Option<Bounds>) -> Vec<String> {
        let select = &self.entries;
        let is_group = is_group(group);
        let [running, waiting] = Cursor::at(bounds);
        let mut queries = vec![
            format!("SELECT TIMESTAMPDIFF(MICROSECOND, {EPOCH}, {NOW})"),
            self.due(group, PendingState::Running, running, 1),
            self.due(group, PendingState::Waiting, waiting, 1),
        ];
        queries.extend(bounds.is_none().then(|| {
            format!(
                "{select} FORCE INDEX (by_turn) WHERE {is_group} AND state IN ('waiting', 'running') AND is_behind = TRUE \
                 AND available_at <= {NOW} LIMIT 1"
            )
        }));
        queries
    }

    /// Locks and selects the given messages that are waiting or whose lease has expired.
    pub(crate) fn lock(&self, group: &ConsumerGroup, ids: &[Uuid], if_locked: IfLocked) -> String {
        let skip = match if_locked {
            IfLocked::Skip => "SKIP LOCKED",
            IfLocked::Wait => "",
        };
        format!(
            "{} FORCE INDEX (PRIMARY) WHERE {} AND (state = 'waiting' OR state = 'running' AND available_at <= {NOW}) \
             FOR UPDATE {skip}",
            self.entries,
            are_messages(group, ids)
        )
    }

    /// Selects due messages, oldest first, starting after the cursor. Skips those marked as queued behind another
    /// message with the same ordering key (`is_behind`).
    pub(crate) fn due(&self, group: &ConsumerGroup, state: PendingState, after: Cursor, limit: usize) -> String {
        let time = time(after.available_at);
        format!(
            "{} FORCE INDEX (by_turn) WHERE {} AND state = '{}' AND is_behind = FALSE AND available_at <= {NOW} \
                 AND (available_at > {time} OR available_at = {time} AND position > {}) \
             ORDER BY available_at, position LIMIT {limit}",
            self.entries,
            is_group(group),
            state.as_str(),
            after.position
        )
    }

    /// Selects the running messages that have an ordering key and whose lease has not been revoked. The lease may have
    /// expired.
    pub(crate) fn leased(&self, group: &ConsumerGroup) -> String {
        format!(
            "{} FORCE INDEX (by_turn) WHERE {} AND state = 'running' AND ordering_key IS NOT NULL AND token <> 0",
            self.entries,
            is_group(group)
        )
    }

    /// Selects the first waiting or running messages of an ordering key whose position is greater than `after`.
    pub(crate) fn of_key(&self, group: &ConsumerGroup, key: &[u8], after: i64, limit: usize) -> String {
        let select = self.by_ordering_key(group);
        let key = literal(key);
        format!("{select} AND blocked_key = {key} AND position > {after} ORDER BY position LIMIT {limit}")
    }

    /// Selects the first waiting messages of an ordering key.
    pub(crate) fn waiting_of_key(&self, group: &ConsumerGroup, key: &[u8], limit: usize) -> String {
        let select = self.by_ordering_key(group);
        let key = literal(key);
        format!("{select} AND blocked_key = {key} AND state = 'waiting' ORDER BY position LIMIT {limit}")
    }

    /// Selects one waiting or running message that has any of these ordering keys.
    pub(crate) fn of_any_key(&self, group: &ConsumerGroup, keys: &[&[u8]]) -> String {
        format!(
            "{} AND blocked_key IN ({}) LIMIT 1",
            self.by_ordering_key(group),
            literals(keys)
        )
    }

    /// Selects waiting or running messages sorted by ordering key and position, starting with the first key after
    /// `after`.
    pub(crate) fn of_next_keys(&self, group: &ConsumerGroup, after: Option<&[u8]>, limit: usize) -> String {
        let select = self.by_ordering_key(group);
        let is_next = after.map_or("IS NOT NULL".to_owned(), |key| format!("> {}", literal(key)));
        format!("{select} AND blocked_key {is_next} ORDER BY blocked_key, position LIMIT {limit}")
    }

    pub(crate) fn set_behind(&self, group: &ConsumerGroup, ids: &[Uuid], is_behind: bool) -> String {
        format!(
            "UPDATE {} FORCE INDEX (PRIMARY) SET is_behind = {is_behind} WHERE {}",
            self.table,
            are_messages(group, ids)
        )
    }

    fn by_ordering_key(&self, group: &ConsumerGroup) -> String {
        format!(
            "{} FORCE INDEX (by_ordering_key) WHERE {}",
            self.entries,
            is_group(group)
        )
    }
}
