//! Statements that compare the positions of pending messages with the sequence that assigns them.
//!
//! The statements find the next position by inserting a dummy row, which requires no privilege on the sequence.

use super::setup::Step;
use crate::schema::Names;

#[derive(Debug)]
pub(crate) struct PositionsSql {
    /// Returns whether a message with an ordering key has a `position` that the column's sequence hasn't reached yet.
    /// The query inserts a dummy row to get the sequence's next value, so roll it back.
    ///
    /// - `$1`: an unused id for the dummy row
    /// - `$2`: the maximum number of messages to scan, or NULL for all
    pub(crate) are_ahead: String,
    pub(crate) repair: Step,
}

impl PositionsSql {
    pub(crate) fn new(Names { pending, .. }: &Names) -> Self {
        const NIL: &str = "'00000000-0000-0000-0000-000000000000'";
        // Matches messages whose position is not below the sequence's next value. A concurrent insert can draw a higher
        // position than `next`, but can't match: our statement's snapshot is older than that row.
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
            // Suppose that logical replication copied messages with positions 900 to 1000, and the sequence starts over
            // at one. We shift those positions to the range from -100 to 0, so that the copied messages come first.
            // Advancing the sequence would not be enough, because new messages may already have taken positions 1, 2
            // and so on.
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
