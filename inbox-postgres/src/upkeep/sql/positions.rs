//! Statements that compare the positions of pending messages with the sequence that assigns them.
//!
//! The statements find the next position by inserting a dummy row, which requires no privilege on the sequence.

use super::setup::Step;
use crate::schema::Names;

#[derive(Debug)]
pub(crate) struct PositionsSql {
    /// Returns whether a message with an ordering key has a position that the sequence hasn't reached. Arguments: an
    /// unused id for the dummy row, and the maximum number of messages to scan (NULL for all). Must be rolled back.
    pub(crate) are_ahead: String,
    pub(crate) repair: Step,
}

impl PositionsSql {
    pub(crate) fn new(Names { pending, .. }: &Names) -> Self {
        const NIL: &str = "'00000000-0000-0000-0000-000000000000'";
        // Concurrent inserts can't cause a false positive, because a statement only sees rows that got their position
        // before it began.
        const IS_AHEAD: &str = "ordering_key IS NOT NULL AND position >= (SELECT position FROM next)";
        let next = |id| {
            format!(
                "next AS (INSERT INTO {pending} (event_id, consumer_group, state, attempts, token)
                          VALUES ({id}, 'inbox check', 'leased', 0, 0) RETURNING position)"
            )
        };
        Self {
            are_ahead: format!(
                "WITH {} SELECT EXISTS (
                     SELECT FROM (SELECT ordering_key, position FROM {pending} LIMIT $2) AS p WHERE {IS_AHEAD})::text",
                next("$1"),
            ),
            // Shifts the positions of the replicated messages below 1, ahead of anything the sequence assigns. Just
            // advancing the sequence would leave messages that arrived after the move in front of them.
            repair: Step {
                name: "restoring the order of pending messages",
                is_needed: "true".into(),
                chunk: None,
                statements: format!(
                    "LOCK TABLE {pending} IN EXCLUSIVE MODE;
                     WITH {}, moved AS (
                         SELECT max(position) AS last, max(created_at) AS newest FROM {pending} WHERE {IS_AHEAD})
                     UPDATE {pending} SET position = position - moved.last FROM moved
                     WHERE ordering_key IS NOT NULL AND created_at <= moved.newest;
                     DELETE FROM {pending} WHERE event_id = {NIL} AND consumer_group = 'inbox check'",
                    next(NIL),
                ),
            },
        }
    }
}
