//! The statement that makes postponed messages due.

use super::fragments::{POSIX, by_id, ticks, timestamp};
use crate::schema::Names;

/// Returns a statement that makes postponed messages due now, and returns their previous due times. Arguments: the
/// group, the error text to match, the earliest due time to consider, and the limit.
///
/// The statement skips messages flagged `is_behind`, so that it can scan the `ready` index in order. Those messages
/// couldn't run yet anyway, because an earlier message with their ordering key is still waiting.
pub(super) fn bring_forward(Names { pending, .. }: &Names) -> String {
    format!(
        "WITH found AS MATERIALIZED (
             SELECT p.event_id, p.available_at FROM {pending} p
             WHERE p.consumer_group {POSIX} = $1 AND p.state {POSIX} = 'waiting' AND NOT p.is_behind
                 AND p.available_at >= greatest({from}, now()) AND (p.error = $2) IS TRUE
             ORDER BY p.available_at LIMIT $4 FOR UPDATE SKIP LOCKED
         ), changed AS (UPDATE {pending} p SET available_at = clock_timestamp() FROM {found})
         SELECT {due} FROM found",
        from = timestamp("$3"),
        found = by_id("SELECT event_id FROM found"),
        due = ticks("available_at"),
    )
}
