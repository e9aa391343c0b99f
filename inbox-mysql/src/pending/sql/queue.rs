//! SQL for choosing the next messages to dequeue. Each statement reads a bounded range of one index.

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, PendingState, Take};

use super::Statements;
use crate::pending::bounds::Bounds;
use crate::pending::row::Entry;
use crate::schema::fragments::{EPOCH, NOW, are_messages, is_group, is_message, literal, literals, time};

/// A keyset pagination cursor over due messages.
#[derive(Clone, Copy, Default)]
pub(crate) struct Cursor {
    /// In microseconds since 1970.
    pub(crate) available_at: i64,
    pub(crate) position: i64,
}

/// A part of the queue that a dequeue takes messages from: the interrupted messages, or a lane's waiting messages. Each
/// is one range of the `by_turn` index.
#[derive(Clone, Copy)]
pub(crate) struct Source<'t> {
    pub(crate) state: PendingState,
    /// The value of `due_lane`, which is empty for all running messages.
    pub(crate) lane: &'t str,
    pub(crate) quota: usize,
}

impl<'t> Source<'t> {
    pub(crate) const INTERRUPTED: Self = Self {
        state: PendingState::Running,
        lane: "",
        quota: usize::MAX,
    };

    pub(crate) const fn waiting(lane: &'t str, quota: u32) -> Self {
        Self {
            state: PendingState::Waiting,
            lane,
            quota: quota as usize,
        }
    }

    /// Returns the sources of a dequeue, in order of preference.
    pub(crate) fn all(take: &'t Take) -> Vec<Self> {
        let lanes = take.lanes.iter().filter(|lane| lane.quota > 0);
        let lanes = lanes.map(|lane| Self::waiting(&lane.lane, lane.quota));
        std::iter::once(Self::INTERRUPTED).chain(lanes).collect()
    }

    pub(crate) fn has(&self, entry: &Entry) -> bool {
        entry.state == self.state && !entry.is_behind && (!entry.is_waiting() || entry.lane == self.lane.as_bytes())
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

    /// Selects the server's time and whether a named lane has waiting messages. Then selects the first due message of
    /// each source, and one that is marked as queued behind another message with its ordering key (`is_behind`).
    ///
    /// If `bounds` is given, the queries start at its due times, and the last is omitted.
    pub(crate) fn any_due(&self, group: &ConsumerGroup, sources: &[Source], bounds: Option<&Bounds>) -> Vec<String> {
        let select = &self.entries;
        let is_group = is_group(group);
        let has_named_lanes = match bounds {
            Some(bounds) if bounds.has_named_lanes => "TRUE".into(),
            // Select a column that the index lacks. InnoDB then tests the condition while it skips deleted entries,
            // instead of skipping them beyond the end of the range.
            _ => format!("(SELECT token {} LIMIT 1) IS NOT NULL", self.in_named_lanes(group)),
        };
        let mut queries = vec![format!(
            "SELECT TIMESTAMPDIFF(MICROSECOND, {EPOCH}, {NOW}), {has_named_lanes}"
        )];
        queries.extend((sources.iter()).map(|source| self.due(group, *source, Bounds::start(bounds, *source), 1)));
        queries.extend(bounds.is_none().then(|| {
            format!(
                "{select} FORCE INDEX (by_turn) WHERE {is_group} AND state IN ('waiting', 'running') AND is_behind = TRUE \
                 AND due_lane = x'' AND available_at <= {NOW} LIMIT 1"
            )
        }));
        queries
    }

    /// Returns statements that select the greatest `count` named lanes that sort before `before`, in descending order.
    /// After the last lane, they select NULL.
    ///
    /// Each lookup passes its result to the next in a variable. The servers would read every message for a descending
    /// `DISTINCT` or a recursive query.
    pub(crate) fn lanes(&self, group: &ConsumerGroup, before: &[u8], count: usize) -> Vec<String> {
        let next = format!(
            "SELECT (SELECT due_lane {} AND due_lane < @inbox_lane ORDER BY due_lane DESC LIMIT 1) INTO @inbox_lane; \
             SELECT @inbox_lane",
            self.in_named_lanes(group)
        );
        let mut statements = vec![format!("SET @inbox_lane = {}", literal(before))];
        statements.extend(std::iter::repeat_n(next, count));
        statements
    }

    fn in_named_lanes(&self, group: &ConsumerGroup) -> String {
        format!(
            "FROM {} FORCE INDEX (by_turn) WHERE {} AND state = 'waiting' AND is_behind = FALSE AND due_lane > x''",
            self.table,
            is_group(group)
        )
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
    pub(crate) fn due(&self, group: &ConsumerGroup, source: Source, after: Cursor, limit: usize) -> String {
        let time = time(after.available_at);
        format!(
            "{} FORCE INDEX (by_turn) WHERE {} AND state = '{}' AND is_behind = FALSE AND due_lane = {} \
                 AND available_at <= {NOW} AND (available_at > {time} OR available_at = {time} AND position > {}) \
             ORDER BY available_at, position LIMIT {limit}",
            self.entries,
            is_group(group),
            source.state.as_str(),
            literal(source.lane),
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

    /// Moves the due time of messages that are already due to the current time.
    pub(crate) fn raise_due_time(&self, group: &ConsumerGroup, ids: &[Uuid]) -> String {
        format!(
            "UPDATE {} SET available_at = GREATEST(available_at, {NOW}) WHERE {}",
            self.row,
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
