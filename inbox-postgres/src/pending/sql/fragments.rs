//! SQL fragments shared by the statements on the pending table. In all of them, `p` is a pending message and `$1` is
//! the group.

/// A message's columns, except for its headers and payload. Times are in microseconds since the Unix epoch.
///
/// For `created_at` and `available_at`, we use `date_part`, which is faster than `extract`. It returns a float, but
/// that is exact to the microsecond until the year 2100.
pub(super) const COLUMNS: &str = "\
p.event_id, p.state, p.attempts, p.token, p.message_id, p.error, p.subject, p.origin, p.ordering_key,
    p.lane, p.notes,
    (extract(epoch FROM p.published_at) * 1000000)::bigint, (date_part('epoch', p.created_at) * 1000000)::bigint,
    (date_part('epoch', p.available_at) * 1000000)::bigint";

/// The current time in microseconds since the Unix epoch.
pub(super) const CLOCK: &str = "(date_part('epoch', clock_timestamp()) * 1000000)::bigint";

/// Returns an expression that converts a timestamp to microseconds since the Unix epoch.
pub(super) fn ticks(time: &str) -> String {
    format!("(extract(epoch FROM {time}) * 1000000)::bigint")
}

/// Returns an expression that converts microseconds since the Unix epoch to a timestamp.
pub(super) fn timestamp(ticks: &str) -> String {
    format!("(timestamptz 'epoch' + {ticks} * interval '1 microsecond')")
}

/// Returns an expression for a message's next fencing token. Using the clock makes the token exceed all earlier ones,
/// even if the row was deleted and recreated in between.
pub(super) fn next_token(clock: &str) -> String {
    format!("greatest(p.token + 1, {clock})")
}

/// Returns a condition that matches `p` to the group's message with this `id`, written to force a primary key lookup.
///
/// If the table was last analyzed while it was empty, the planner considers scanning a whole index free, even if the
/// table has filled up since. Three tricks prevent such plans:
///
/// - `IS TRUE` makes the group condition unusable for an index, so the planner can't scan the whole group.
/// - The `created_at` condition is always true. It only makes the `list` index, on (group, `created_at`, id), look more
///   expensive. The condition mentions the id so that a join can't start from that index.
/// - The id is compared with `= ANY`. With a plain `=`, the planner could drop the `created_at` condition, or scan the
///   whole primary key for a join.
pub(crate) fn has_id(id: &str) -> String {
    format!(
        "p.event_id = ANY (ARRAY[{id}]) AND (p.consumer_group = $1) IS TRUE
         AND p.created_at <= ANY (ARRAY['infinity', now(), CASE WHEN {id} IS NOT NULL THEN now() END])"
    )
}

/// Returns a `FROM` item and `WHERE` clause that join `p` to the ids returned by `query`. The caller can append more
/// conditions.
///
/// The `LIMIT` is NULL, so it cuts off nothing. But the planner can't see its value and expects a single id, so it
/// looks up each id by primary key. Otherwise, PostgreSQL 18 would scan a whole index if the statistics say that the
/// table is empty.
pub(crate) fn by_id(query: &str) -> String {
    let is_wanted = has_id("wanted.id");
    format!("(SELECT unnest(ARRAY({query})) LIMIT (SELECT NULL::bigint)) AS wanted (id) WHERE {is_wanted}")
}

/// Returns an `UPDATE` of the messages `p` that `join` matches, skipping locked rows. `join` is a fragment such as
/// [`by_id`].
pub(super) fn update_unlocked(pending: &str, assignments: &str, join: &str) -> String {
    let locked = format!("SELECT p.event_id FROM {pending} p, {join} FOR UPDATE OF p SKIP LOCKED");
    format!("UPDATE {pending} p SET {assignments} FROM {}", by_id(&locked))
}

/// A collation that we use as an index hint. It sorts bytewise like "C", but only the indexes that dequeues scan are
/// built with it. A comparison with this collation can't use any other index, regardless of statistics.
pub(crate) const POSIX: &str = "COLLATE \"POSIX\"";

/// Matches waiting and running messages. The partial index `queued` is defined with this exact condition. Writing it as
/// a negation keeps the planner from using other partial indexes that cover these states.
pub(crate) const IS_QUEUED: &str = "state NOT IN ('dead', 'discarded', 'leased')";

/// Returns a `FROM ... WHERE` fragment for the waiting and running messages `q` whose ordering key satisfies
/// `comparison`, such as `= $2`. The caller can append more conditions.
pub(super) fn queue(pending: &str, comparison: &str) -> String {
    format!("{pending} q WHERE q.consumer_group {POSIX} = $1 AND q.ordering_key {POSIX} {comparison} AND q.{IS_QUEUED}")
}

/// Matches running messages. The partial index `running` is defined with this exact condition. `IS TRUE` keeps the
/// planner from using other indexes for it.
pub(crate) const IS_RUNNING: &str = "(state = 'running') IS TRUE";

/// Returns the condition that defines the partial index `ready` for the state `waiting`, and `expiry` for `running`. It
/// omits messages flagged `is_behind`, which wait for an earlier message with their ordering key.
pub(crate) fn is_visible(state: &str) -> String {
    format!("state {POSIX} = '{state}' AND NOT is_behind")
}

/// Returns a `FROM ... WHERE` fragment for the messages `p` in the `ready` index. The caller can append more
/// conditions.
pub(super) fn waiting(pending: &str) -> String {
    format!(
        "{pending} p WHERE p.consumer_group {POSIX} = $1 AND {}",
        is_visible("waiting")
    )
}

/// Like [`waiting`], for the `expiry` index.
pub(super) fn running(pending: &str) -> String {
    format!(
        "{pending} p WHERE p.consumer_group {POSIX} = $1 AND {}",
        is_visible("running")
    )
}

/// Returns a `FROM ... ORDER BY` fragment for the waiting messages `p` in the lane `asked.lane` that are due by
/// `until`, in due order. The scan starts at the lane's bound, `asked.lowest`.
pub(super) fn ready(pending: &str, until: &str) -> String {
    let due = due_between("asked.lowest", until);
    format!("{} AND p.lane {POSIX} = asked.lane AND {due}", waiting(pending))
}

/// Returns a `FROM ... ORDER BY` fragment for the running messages `p` of all lanes whose leases expire between
/// `lowest` and `until`, in that order.
pub(super) fn expired(pending: &str, lowest: &str, until: &str) -> String {
    format!("{} AND {}", running(pending), due_between(lowest, until))
}

/// `lowest` is in microseconds since the Unix epoch, or NULL. `until` is a timestamp.
fn due_between(lowest: &str, until: &str) -> String {
    let from = timestamp(lowest);
    format!("p.available_at >= coalesce({from}, '-infinity') AND p.available_at <= {until} ORDER BY p.available_at")
}

/// Returns a query for `column` of the message that directly precedes `p` with the same ordering key. `lowest` is a
/// lower bound on that key's positions.
pub(super) fn previous(pending: &str, column: &str, lowest: &str) -> String {
    let same_key = queue(pending, "= p.ordering_key");
    format!(
        "SELECT {column} FROM {same_key} AND q.position >= {lowest} AND q.position < p.position
         ORDER BY q.position DESC LIMIT 1"
    )
}

/// The message state to show to operators.
///
/// A dead letter can block the later messages with its ordering key. To keep its place in the key's queue, it is then
/// stored as waiting or running, but without a due time (see [`Blocker`](inbox_core::store::Blocker)). This expression
/// reports such a row as `dead`.
pub(super) const STATE: &str =
    "CASE WHEN p.state IN ('waiting', 'running') AND p.available_at IS NULL THEN 'dead' ELSE p.state END";

/// Returns a statement that clears the `is_behind` flag, so that dequeues see a message again. It updates the messages
/// that the `ids` query returns, and skips locked rows.
pub(super) fn clear_hints(pending: &str, ids: &str) -> String {
    update_unlocked(pending, "is_behind = false", &by_id(ids))
}

/// Returns the `SET` assignments that let dequeues find `p` once it is next in line for its ordering key:
///
/// - They clear the `is_behind` flag, which hides a message from dequeues.
/// - They raise the due time to at least `time`, because dequeues may no longer scan earlier times. A dead letter's due
///   time stays NULL.
pub(super) fn bring_forward(time: &str) -> String {
    format!("is_behind = false, available_at = CASE WHEN p.available_at < {time} THEN {time} ELSE p.available_at END")
}

/// Returns a query for the first waiting message that follows `p` with the same ordering key and satisfies `condition`.
pub(super) fn next_waiting(pending: &str, condition: &str) -> String {
    format!(
        "SELECT q.event_id, q.is_behind, q.available_at, q.lane FROM {same_key} AND q.position > p.position
         AND (q.state = 'waiting') IS TRUE AND {condition} ORDER BY q.position LIMIT 1",
        same_key = queue(pending, "= p.ordering_key"),
    )
}
