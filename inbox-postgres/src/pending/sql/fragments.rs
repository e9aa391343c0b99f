//! Parts of several statements on pending messages. In them, `p` is a pending message, and `$1` is the group.

/// The columns of a message, without its headers and payload. Times are in microseconds since 1970.
/// `date_part` is faster than `extract`, and exact until the year 2100.
pub(super) const COLUMNS: &str = "\
p.event_id, p.state, p.attempts, p.token, p.message_id, p.error, p.subject, p.origin, p.ordering_key,
    (extract(epoch FROM p.published_at) * 1000000)::bigint, (date_part('epoch', p.created_at) * 1000000)::bigint,
    (date_part('epoch', p.available_at) * 1000000)::bigint";

/// The time in microseconds since 1970.
pub(super) const CLOCK: &str = "(date_part('epoch', clock_timestamp()) * 1000000)::bigint";

/// Returns an expression for a time in microseconds since 1970.
pub(super) fn ticks(time: &str) -> String {
    format!("(extract(epoch FROM {time}) * 1000000)::bigint")
}

/// The reverse of [`ticks`].
pub(super) fn timestamp(ticks: &str) -> String {
    format!("(timestamptz 'epoch' + {ticks} * interval '1 microsecond')")
}

/// Returns a token that is greater than all earlier tokens of the message, even if its row was deleted in between.
pub(super) fn next_token(clock: &str) -> String {
    format!("greatest(p.token + 1, {clock})")
}

/// Returns the condition that `p` is the group's message with an `id`. It uses the primary key even with statistics from before a
/// backlog. These can say that the table is empty, and then reading a whole index seems free.
///
/// - `IS TRUE` keeps the planner from reading the whole group.
/// - The last condition always holds. It makes the index `list`, whose last column is the id, seem dearer. It mentions the id, so
///   that a join cannot begin with that index.
/// - With a plain `=` for the id, the planner could leave that condition out, or read the whole primary key for a join.
pub(crate) fn has_id(id: &str) -> String {
    format!(
        "p.event_id = ANY (ARRAY[{id}]) AND (p.consumer_group = $1) IS TRUE
         AND p.created_at <= ANY (ARRAY['infinity', now(), CASE WHEN {id} IS NOT NULL THEN now() END])"
    )
}

/// Returns a table and a `WHERE` that join `p` to the ids of a query. More conditions can follow.
///
/// With the unknown limit, the planner expects one id, and looks each up. For a list of ids and the statistics of an empty
/// table, PostgreSQL 18 would read all of the index `list`.
pub(crate) fn by_id(query: &str) -> String {
    let is_wanted = has_id("wanted.id");
    format!("(SELECT unnest(ARRAY({query})) LIMIT (SELECT NULL::bigint)) AS wanted (id) WHERE {is_wanted}")
}

/// Returns a statement that changes the messages `p` that are not locked, among those that a `join` like [`by_id`] finds.
pub(super) fn update_unlocked(pending: &str, assignments: &str, join: &str) -> String {
    let locked = format!("SELECT p.event_id FROM {pending} p, {join} FOR UPDATE OF p SKIP LOCKED");
    format!("UPDATE {pending} p SET {assignments} FROM {}", by_id(&locked))
}

/// Orders bytes like the collation "C", but only the indexes of ready and of queued messages have it. With it, a
/// condition cannot use another index, whatever the statistics say.
pub(crate) const POSIX: &str = "COLLATE \"POSIX\"";

/// Waiting or running, in words that only match the index of queued messages.
pub(crate) const IS_QUEUED: &str = "state NOT IN ('dead', 'discarded', 'leased')";

/// Returns a table `q` with the waiting and running messages whose ordering key meets a `comparison`, such as `= $2`.
/// More conditions can follow.
pub(super) fn queue(pending: &str, comparison: &str) -> String {
    format!("{pending} q WHERE q.consumer_group {POSIX} = $1 AND q.ordering_key {POSIX} {comparison} AND q.{IS_QUEUED}")
}

/// Running, in words that only match the index of running messages.
pub(crate) const IS_RUNNING: &str = "(state = 'running') IS TRUE";

/// Returns a table `p` with the messages in a state that have no hint and become due between two times, in that order.
pub(super) fn ready(pending: &str, state: &str, from: &str, until: &str) -> String {
    format!(
        "{pending} p WHERE p.consumer_group {POSIX} = $1 AND p.state {POSIX} = '{state}' AND NOT p.is_behind
             AND p.available_at >= {from} AND p.available_at <= {until} ORDER BY p.available_at"
    )
}

/// Returns a query for a column of the message in front of `p`. No message of its key is before the position `lowest`.
pub(super) fn previous(pending: &str, column: &str, lowest: &str) -> String {
    let same_key = queue(pending, "= p.ordering_key");
    format!(
        "SELECT {column} FROM {same_key} AND q.position >= {lowest} AND q.position < p.position
         ORDER BY q.position DESC LIMIT 1"
    )
}

/// The state that operators see. A dead letter that blocks its key is stored as a [`Blocker`](inbox_core::store::Blocker),
/// without a due time.
pub(super) const STATE: &str =
    "CASE WHEN p.state IN ('waiting', 'running') AND p.available_at IS NULL THEN 'dead' ELSE p.state END";

/// Returns a statement that clears the hint `is_behind` of the messages that the query `ids` returns. It skips locked
/// messages.
pub(super) fn clear_hints(pending: &str, ids: &str) -> String {
    update_unlocked(pending, "is_behind = false", &by_id(ids))
}

/// Returns the assignments that make `p` the next of its key: it loses its hint, and is due no earlier than `time`. A dead
/// letter keeps having no due time.
pub(super) fn bring_forward(time: &str) -> String {
    format!("is_behind = false, available_at = CASE WHEN p.available_at < {time} THEN {time} ELSE p.available_at END")
}

/// Returns a query for the first waiting message after `p` with its key, among those that meet `condition`.
pub(super) fn next_waiting(pending: &str, condition: &str) -> String {
    format!(
        "SELECT q.event_id, q.is_behind, q.available_at FROM {same_key} AND q.position > p.position
         AND (q.state = 'waiting') IS TRUE AND {condition} ORDER BY q.position LIMIT 1",
        same_key = queue(pending, "= p.ordering_key"),
    )
}
