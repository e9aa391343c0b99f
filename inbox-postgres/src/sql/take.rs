//! Statements that find and lease due messages, at a cost that does not depend on the backlog.
//!
//! Of the messages with one ordering key, only the first can run. `take` looks for an earlier message itself, so the
//! order depends on nothing else. To keep a backlog out of its way, the hint `is_behind` takes a message out of the
//! index of ready messages. A first message with the hint would never run, so the hand-over of a key keeps one rule:
//!
//! **A message has the hint only while an earlier one with its key is waiting.** Call that one its *witness*.
//!
//! - The hint is only set while nobody else can change the witness. `park` sets it behind a message of the same
//!   statement, which nobody else sees yet. `set_hints` locks the witness, and checks that it is unchanged.
//! - A message stops waiting by a take or a discard. Both lock it first, and then clear the hint of the next waiting
//!   message **in a later statement** at READ COMMITTED, which sees every hint that has relied on it. The next message
//!   is the new witness of those behind it.
//! - For a take, that statement is `give_way`. It runs before the caller gets the leases, and undoes them if it cannot
//!   clear the hint. After a crash in between, the messages are taken again, because nobody can settle them.
//! - A discard also locks the next message until it commits, because others still count on the discarded one.
//!
//! The transactions of applications and handlers have no part in this: `enqueue`, `park` and `settle` neither read nor
//! lock other messages of a key. So their isolation level does not matter, nor how late they commit, and they wait for
//! nobody. A message that arrives without a hint is in the index of ready messages, where the next take finds it.
//!
//! Older versions of this library do not keep the rule, nor does a handwritten `DELETE`. `sweep` repairs what they leave.

use super::fragments::{
    CLOCK, COLUMNS, POSIX, by_id, clear_hints, has_id, next_token, next_waiting, queue, update_unlocked,
};
use super::names::{Names, regclass};
use super::pending::LEASES;

pub(crate) struct TakeSql {
    /// Takes the group. Returns the state of a message that may be due, where `running` comes first, and whether any has
    /// an ordering key.
    pub(crate) glance: String,
    /// Takes the group, the limit, the limit per key, the lease, keys to skip, the limit in bytes, whether to isolate
    /// interrupted messages (0 or 1), and how many waiting messages to look at.
    ///
    /// Returns whole messages with their position, place and previous state, or one row of NULLs. Each row ends with the
    /// number of messages that it looked at, how many of those lack a hint, and the size of the table.
    pub(crate) take: String,
    /// Takes the group, the limit, the lease, and the limit in bytes. Leases the next waiting messages if the group has no
    /// keys, all fit, and no message is interrupted. Returns whole messages with their position and place, and the size of
    /// the table.
    pub(crate) waiting_without_keys: String,
    /// The same for interrupted messages.
    pub(crate) interrupted_without_keys: String,
    /// Takes the group, and how many waiting messages to look at. Returns the number of new hints.
    pub(crate) set_hints: String,
    /// Takes the group, the ids and tokens of new leases, their distinct keys, the last leased position of each key, and
    /// the ids that were running before. Returns the busy keys.
    pub(crate) give_way: String,
    /// Takes the group, the key to start with, and the number of keys to visit. Returns the key to continue with (NULL
    /// at the end), and the number of cleared hints.
    pub(crate) sweep: String,
}

impl TakeSql {
    pub(super) fn new(Names { pending, .. }: &Names) -> Self {
        Self {
            glance: glance(pending),
            take: take(pending),
            waiting_without_keys: take_without_keys(pending, "waiting", &is_any_due(pending, "running")),
            interrupted_without_keys: take_without_keys(pending, "running", "NULL"),
            set_hints: set_hints(pending),
            give_way: give_way(pending),
            sweep: sweep(pending),
        }
    }
}

/// What a take needs to know of a message. `octet_length` does not load the payload.
const FACTS: &str = "place, event_id, ordering_key, position, state, bytes";

/// Returns a query for the first `limit` due messages in a state, with their [`FACTS`] and the state of the message in
/// front of them.
fn due(pending: &str, state: &str, limit: &str) -> String {
    format!(
        "SELECT p.ctid AS place, p.event_id, p.ordering_key, p.position, p.state, octet_length(p.payload) AS bytes,
             CASE WHEN p.ordering_key IS NOT NULL THEN ({previous}) END AS state_in_front
         FROM {ready} LIMIT {limit}",
        previous = previous(pending, "q.state"),
        ready = ready(pending, state),
    )
}

/// Returns a table `p` with the due messages in a state that have no hint, in the order in which they became due.
fn ready(pending: &str, state: &str) -> String {
    format!(
        "{pending} p WHERE p.consumer_group {POSIX} = $1 AND p.state {POSIX} = '{state}' AND NOT p.is_behind
             AND p.available_at <= now() ORDER BY p.available_at"
    )
}

/// Returns a query for a column of the message in front of `p`.
fn previous(pending: &str, column: &str) -> String {
    let same_key = queue(pending, "= p.ordering_key");
    format!("SELECT {column} FROM {same_key} AND q.position < p.position ORDER BY q.position DESC LIMIT 1")
}

/// Returns an expression that tries to lock the row at `place` if `condition` holds. It is true if that has worked, and
/// the row is still as the statement saw it. A changed row has another place.
fn lock_if(pending: &str, condition: &str, place: &str) -> String {
    format!(
        "CASE WHEN {condition} THEN {place} = (
             SELECT locked.ctid FROM {pending} locked WHERE locked.ctid = {place} FOR UPDATE SKIP LOCKED) END"
    )
}

/// Returns a query for the next waiting message after each `p` in `last_leased`, if it has the hint.
fn hinted_successors(pending: &str, last_leased: &str) -> String {
    let next = next_waiting(pending, "true");
    format!("SELECT next.event_id, p.ordering_key FROM {last_leased}, LATERAL ({next}) AS next WHERE next.is_behind")
}

/// Returns an expression that is true if a message in a state is due, and otherwise NULL.
fn is_any_due(pending: &str, state: &str) -> String {
    format!("(SELECT true FROM {} LIMIT 1)", ready(pending, state))
}

/// Returns an expression that is true if a waiting or running message has an ordering key, and otherwise NULL.
fn has_keys(pending: &str) -> String {
    let keyed = queue(pending, ">= ''");
    format!("(SELECT true FROM {keyed} ORDER BY q.ordering_key {POSIX}, q.position LIMIT 1)")
}

fn glance(pending: &str) -> String {
    let [waiting, running] = ["waiting", "running"].map(|state| is_any_due(pending, state));
    format!(
        "SELECT CASE WHEN {running} THEN 'running' WHEN {waiting} THEN 'waiting' END, coalesce({}, false)::text",
        has_keys(pending)
    )
}

fn take(pending: &str) -> String {
    let can_run = "ordering_key IS NULL OR (state_in_front IS NULL AND ordering_key <> ALL ($5))";
    let lock_head = lock_if(pending, can_run, "seen.place");
    let lock_follower = lock_if(
        pending,
        "q.available_at <= now() AND (q.state = 'waiting' OR $7 = 0)",
        "q.ctid",
    );
    let successors = hinted_successors(
        pending,
        "(SELECT ordering_key, max(position) AS position FROM chosen WHERE ordering_key IS NOT NULL GROUP BY 1) p",
    );
    format!(
        "WITH interrupted AS MATERIALIZED (
             SELECT {FACTS} FROM ({running} OFFSET 0) AS seen WHERE {lock_head}
             LIMIT CASE $7 WHEN 1 THEN least($2, 1) ELSE $2 END
         ), room AS MATERIALIZED (
             SELECT CASE WHEN $7 = 1 AND count(*) > 0 THEN 0 ELSE $2 - count(*) END AS room FROM interrupted
         ), seen AS MATERIALIZED (
             -- The server only reads as many of these as the other queries ask for.
             SELECT *, row_number() OVER () AS number FROM ({waiting}) AS due
         ), heads AS MATERIALIZED (
             SELECT {FACTS}, number FROM seen WHERE {lock_head} LIMIT (SELECT room FROM room)
         ), firsts AS MATERIALIZED (
             SELECT {FACTS} FROM interrupted UNION ALL SELECT {FACTS} FROM heads
         ), followers AS (
             -- The keys share what is left of the limit. Each stops at its first message that is locked or not due.
             SELECT follower.* FROM firsts p, LATERAL (
                 SELECT *, bool_and(is_ours) OVER (ORDER BY position ROWS UNBOUNDED PRECEDING) AS has_no_gap FROM (
                     SELECT q.ctid AS place, q.event_id, q.ordering_key, q.position, q.state,
                         octet_length(q.payload) AS bytes, {lock_follower} IS TRUE AS is_ours
                     FROM {same_key} AND q.position > p.position ORDER BY q.position LIMIT $3 - 1) AS queued
             ) AS follower
             WHERE p.ordering_key IS NOT NULL AND follower.has_no_gap
             LIMIT (SELECT room FROM room) - (SELECT count(*) FROM heads)
         ), chosen AS MATERIALIZED (
             SELECT {FACTS} FROM (
                 SELECT *, sum(bytes) OVER (ROWS UNBOUNDED PRECEDING) - bytes AS bytes_before
                 FROM (SELECT {FACTS} FROM firsts UNION ALL SELECT {FACTS} FROM followers) AS candidates) AS summed
             WHERE bytes_before < $6
         ), cleared AS (
             -- This usually leaves `give_way` nothing to write, so that its commit does not wait for the disk.
             {clear}
         ), taken AS (
             {lease}, CASE WHEN p.event_id IN (SELECT event_id FROM chosen WHERE state = 'running')
                 THEN 'running' ELSE 'waiting' END
         ), summary AS MATERIALIZED (
             SELECT count(*) AS looked_at, count(*) FILTER (
                     WHERE state_in_front = 'waiting' AND event_id NOT IN (SELECT event_id FROM chosen)) AS unhinted,
                 pg_relation_size({relation})
             FROM (SELECT event_id, state_in_front FROM seen LIMIT (
                 SELECT CASE WHEN count(*) = (SELECT room FROM room) THEN coalesce(max(number), 0) END FROM heads)) AS read
         )
         SELECT taken.*, summary.* FROM summary LEFT JOIN taken ON true",
        running = due(pending, "running", "ALL"),
        waiting = due(pending, "waiting", "$8"),
        same_key = queue(pending, "= p.ordering_key"),
        clear = clear_hints(pending, &format!("SELECT event_id FROM ({successors}) AS successors")),
        lease = lease(pending, "$4", "SELECT place FROM chosen"),
        relation = regclass(pending),
    )
}

/// Leases nothing unless the expression `others_come_first` is NULL.
///
/// A row that has changed since the statement began can have got a key, so the locked rows are checked too.
fn take_without_keys(pending: &str, state: &str, others_come_first: &str) -> String {
    let places = format!(
        "SELECT place FROM due WHERE CASE WHEN coalesce({}, {others_come_first}) IS NULL
             THEN (SELECT count(ordering_key) = 0 AND sum(bytes) <= $4 FROM due) END",
        has_keys(pending),
    );
    format!(
        "WITH due AS MATERIALIZED (
             SELECT p.ctid AS place, p.ordering_key, octet_length(p.payload) AS bytes FROM {ready}
             LIMIT $2 FOR UPDATE SKIP LOCKED
         ) {lease}, (SELECT pg_relation_size({relation}))",
        ready = ready(pending, state),
        lease = lease(pending, "$3", &places),
        relation = regclass(pending),
    )
}

/// Returns a statement that leases the locked rows at `places`, and returns whole messages with their position and new place.
///
/// It reads the clock only once, because it has all locks by then.
fn lease(pending: &str, micros: &str, places: &str) -> String {
    let token = next_token(&format!("(SELECT {CLOCK})"));
    format!(
        "UPDATE {pending} p SET state = 'running', attempts = p.attempts + 1, token = {token},
             available_at = (SELECT clock_timestamp() + {micros} * interval '1 microsecond'), is_behind = false
         WHERE p.ctid = ANY (ARRAY({places})) RETURNING {COLUMNS}, p.headers, p.payload, p.position, p.ctid::text"
    )
}

/// Of each key, looks at the first message that it has seen. The witness is the message in front of it if that is waiting,
/// and otherwise the first one itself.
fn set_hints(pending: &str) -> String {
    format!(
        "WITH seen AS MATERIALIZED (SELECT place, ordering_key, position FROM ({waiting}) AS due), keys AS MATERIALIZED (
             SELECT p.ordering_key, p.places, CASE WHEN front.state = 'waiting' THEN front.place ELSE p.places[1] END AS witness
             FROM (SELECT ordering_key, min(position) AS position, array_agg(place ORDER BY position) AS places
                   FROM seen WHERE ordering_key IS NOT NULL GROUP BY 1) p
             LEFT JOIN LATERAL ({previous}) AS front ON true
         ), behind AS MATERIALIZED (
             SELECT unnest(array_remove(places, witness)) AS place FROM keys WHERE {lock_witness}
         ), hinted AS (
             UPDATE {pending} SET is_behind = true WHERE ctid = ANY (ARRAY(SELECT place FROM behind WHERE {lock_behind}))
             RETURNING 1
         )
         SELECT count(*) FROM hinted",
        waiting = due(pending, "waiting", "$2"),
        previous = previous(pending, "q.ctid AS place, q.state"),
        lock_witness = lock_if(pending, "places <> ARRAY[witness]", "keys.witness"),
        lock_behind = lock_if(pending, "true", "behind.place"),
    )
}

/// Undoes new leases whose key is *busy*: another of its messages has a lease that lasts, or is being settled, or the
/// next one has the hint and is locked. Revokes the other leases of these keys, which have expired, by setting their
/// token to 0.
fn give_way(pending: &str) -> String {
    let rivals = by_id("SELECT event_id FROM rivals");
    let expired = format!("{rivals} AND (p.state = 'running' AND p.available_at <= now()) IS TRUE");
    let revoke = update_unlocked(pending, "token = 0", &expired);
    format!(
        "WITH rivals AS MATERIALIZED (
             SELECT p.event_id, p.ordering_key FROM {pending} p
             WHERE p.consumer_group {POSIX} = $1 AND p.state {POSIX} = 'running' AND NOT p.is_behind AND p.token <> 0
                 AND p.event_id NOT IN (SELECT unnest($2::uuid[])) AND (p.ordering_key IN (SELECT unnest($4))) IS TRUE
         ), revoked AS (
             {revoke} RETURNING p.event_id
         ), successors AS MATERIALIZED ({successors}), cleared AS ({clear} RETURNING p.event_id), busy AS MATERIALIZED (
             SELECT ordering_key FROM rivals WHERE event_id NOT IN (SELECT event_id FROM revoked)
             UNION SELECT ordering_key FROM successors WHERE event_id NOT IN (SELECT event_id FROM cleared)
         ), undone AS (
             UPDATE {pending} p SET attempts = p.attempts - 1, token = 0, available_at = now(),
                 state = CASE WHEN p.event_id = ANY ($6::uuid[]) THEN 'running' ELSE 'waiting' END
             FROM {LEASES} WHERE EXISTS (SELECT FROM busy) AND {has_leased_id}
                 AND (p.token = lease.token AND p.ordering_key IN (SELECT ordering_key FROM busy)) IS TRUE
         )
         SELECT ordering_key FROM busy",
        has_leased_id = has_id("lease.event_id"),
        successors = hinted_successors(
            pending,
            "(SELECT unnest($4::text[]) COLLATE \"C\" AS ordering_key, unnest($5::bigint[]) AS position) p"
        ),
        clear = clear_hints(pending, "SELECT event_id FROM successors"),
    )
}

/// Jumps from the first message of each key to that of the next key, with one index lookup each.
fn sweep(pending: &str) -> String {
    let first_where = |comparison| {
        format!(
            "SELECT q.ordering_key, q.event_id, q.is_behind FROM {} ORDER BY q.ordering_key {POSIX}, q.position LIMIT 1",
            queue(pending, comparison)
        )
    };
    format!(
        "WITH RECURSIVE heads AS (
             SELECT 1 AS number, * FROM ({start}) AS head
             UNION ALL SELECT number + 1, head.* FROM heads, LATERAL ({next}) AS head WHERE number < $3
         ), cleared AS ({clear} RETURNING 1)
         SELECT (SELECT ordering_key FROM heads WHERE number = $3), (SELECT count(*) FROM cleared)",
        start = first_where(">= $2"),
        next = first_where("> heads.ordering_key"),
        clear = clear_hints(pending, "SELECT event_id FROM heads WHERE is_behind"),
    )
}
