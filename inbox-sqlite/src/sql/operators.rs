//! The statements with which operators read and change many pending messages. `?1` is the group.

use super::names::{NOW, Names};
use super::pending::state;

pub(crate) struct Operators {
    /// Takes the state, the last position, the limit, and the size below which messages are whole.
    pub(crate) scan: String,
    /// Takes the id, the state and token to compare, and the new state.
    pub(crate) change: String,
    /// Takes the id, the state and token to compare, the headers and the payload.
    pub(crate) repair: String,
    /// Takes the ordering key or NULL, and the limit.
    pub(crate) queues: String,
}

impl Operators {
    pub(super) fn new(Names { pending, by_key, .. }: &Names) -> Self {
        let is_small = "length(payload) < ?5 AND length(payload) + length(CAST(headers AS BLOB)) < ?5";
        let state = state();
        let is_same = format!("consumer_group = ?1 AND event_id = ?2 AND {state} = ?3 AND token = coalesce(?4, token)");
        Self {
            // With an index, each page would sort the whole group.
            scan: format!(
                "SELECT event_id, message_id, state, attempts, error, available_at, created_at, published_at, subject,
                     origin, ordering_key, position, token, {is_small} AS is_whole,
                     iif({is_small}, headers, '[]') AS headers, iif({is_small}, payload, x'') AS payload
                 FROM {pending} NOT INDEXED
                 WHERE consumer_group = ?1 AND (?2 IS NULL OR {state} = ?2) AND position > ?3
                 ORDER BY position LIMIT ?4"
            ),
            change: format!(
                "UPDATE {pending} SET state = ?5, attempts = iif(?5 = 'waiting', 0, attempts),
                     available_at = iif(?5 = 'dead', NULL, {NOW})
                 WHERE {is_same}"
            ),
            repair: format!(
                "UPDATE {pending}
                 SET state = 'waiting', attempts = 0, available_at = {NOW}, token = token + 1, headers = ?5, payload = ?6
                 WHERE {is_same}"
            ),
            queues: format!(
                "SELECT event_id, length FROM (
                     SELECT min(position) AS position, count(*) AS length FROM {pending} INDEXED BY {by_key}
                     WHERE consumer_group = ?1 AND ordering_key = coalesce(?2, ordering_key)
                         AND state IN ('waiting', 'running')
                     GROUP BY ordering_key HAVING length > 1 ORDER BY 2 DESC, 1 LIMIT ?3)
                 JOIN {pending} USING (position) ORDER BY length DESC, position"
            ),
        }
    }
}
