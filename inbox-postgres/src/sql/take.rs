//! Statements that find and lease due messages, at a cost that does not depend on the backlog.
//!
//! Of the messages with one ordering key, only the first can run. The hint `is_behind` keeps the others out of the
//! index of ready messages. It means that the previous message of the key is waiting:
//!
//! - `park` sets it, and `take` sets it on messages that it had to pass over.
//! - `take` and `discard` clear it on the message after theirs.
//! - `sweep` clears it where a race, or a program that does not know the hint, left it on a first message.
//!
//! The order never depends on the hint, because `take` looks for an earlier message itself.

use super::fragments::{COLUMNS, IN_GROUP, NEXT_TOKEN, POSIX, queue, set_behind};
use super::names::{Names, regclass};
use super::pending::LEASES;

pub(crate) struct TakeSql {
    /// Takes the group, the limit, the limit per key, the lease, and keys to skip. Returns whole messages and their
    /// previous state.
    pub(crate) take: String,
    /// Takes the group, the ids and tokens of new leases, their keys, and their previous state. Returns the busy keys.
    pub(crate) give_way: String,
    /// Takes the group, the key to start with, and the number of keys to visit. Returns the key to continue with (NULL
    /// at the end), the number of cleared hints, and the size of the table.
    pub(crate) sweep: String,
}

impl TakeSql {
    pub(super) fn new(Names { pending, .. }: &Names) -> Self {
        Self {
            take: take(pending),
            give_way: give_way(pending),
            sweep: sweep(pending),
        }
    }
}

fn take(pending: &str) -> String {
    let ready = |state| {
        format!("{pending} p WHERE p.consumer_group {POSIX} = $1 AND p.state {POSIX} = '{state}' AND NOT p.is_behind")
    };
    let (running, waiting) = (ready("running"), ready("waiting"));
    let same_key = queue(pending, "= p.ordering_key");
    let previous_state =
        format!("(SELECT q.state FROM {same_key} AND q.position < p.position ORDER BY q.position DESC LIMIT 1)");
    let can_run = format!(
        "p.available_at <= now() AND (p.ordering_key IS NULL OR p.ordering_key <> ALL ($5) AND {previous_state} IS NULL)"
    );
    let unblock = set_behind(pending, false, "SELECT event_id FROM next_in_line");
    let block = set_behind(pending, true, "SELECT event_id FROM passed_over");
    format!(
        "WITH interrupted AS MATERIALIZED (
             -- Such a message may have crashed its process, so it is taken alone.
             SELECT p.event_id, p.ordering_key, p.position FROM {running} AND {can_run}
             ORDER BY p.available_at LIMIT least($2, 1) FOR UPDATE SKIP LOCKED
         ), heads AS MATERIALIZED (
             SELECT p.event_id, p.ordering_key, p.position, p.available_at FROM {waiting} AND {can_run}
                 AND NOT EXISTS (SELECT FROM interrupted)
             ORDER BY p.available_at LIMIT $2 FOR UPDATE SKIP LOCKED
         ), followers AS (
             -- The keys share what is left of the limit. Each stops at its first message that is locked or not due.
             SELECT follower.event_id, p.ordering_key, follower.position FROM heads p, LATERAL (
                 SELECT event_id, position, bool_and(is_due) OVER (ORDER BY position) AS has_no_gap FROM (
                     SELECT q.event_id, q.position, (
                         SELECT p.state = 'waiting' AND p.available_at <= now() FROM {pending} p
                         WHERE p.event_id = q.event_id AND {IN_GROUP} FOR UPDATE SKIP LOCKED) IS TRUE AS is_due
                     FROM {same_key} AND q.position > p.position ORDER BY q.position LIMIT $3 - 1) AS queued
             ) AS follower
             WHERE p.ordering_key IS NOT NULL AND follower.has_no_gap LIMIT $2 - (SELECT count(*) FROM heads)
         ), chosen AS MATERIALIZED (
             SELECT * FROM interrupted
             UNION ALL SELECT event_id, ordering_key, position FROM heads
             UNION ALL SELECT * FROM followers
         ), next_in_line AS MATERIALIZED (
             SELECT next.event_id
             FROM (SELECT ordering_key, max(position) AS position FROM chosen GROUP BY ordering_key) p, LATERAL (
                 SELECT q.event_id FROM {same_key} AND q.position > p.position ORDER BY q.position LIMIT 1) AS next
         ), passed_over AS (
             (SELECT p.event_id FROM {waiting} AND p.ordering_key IS NOT NULL AND {previous_state} = 'waiting'
                  AND NOT EXISTS (SELECT FROM interrupted)
                  AND p.available_at < (SELECT CASE count(*) WHEN $2 THEN max(available_at) ELSE now() END FROM heads)
              ORDER BY p.available_at LIMIT 10000)
             EXCEPT SELECT event_id FROM chosen EXCEPT SELECT event_id FROM next_in_line
         ), unblocked AS ({unblock}), blocked AS ({block}), taken AS (
             UPDATE {pending} p SET state = 'running', attempts = p.attempts + 1, token = {NEXT_TOKEN},
                 available_at = (SELECT clock_timestamp() + $4 * interval '1 microsecond'), is_behind = false
             WHERE {IN_GROUP} AND p.event_id = ANY (ARRAY(SELECT event_id FROM chosen)) RETURNING p.*
         )
         SELECT {COLUMNS}, p.headers, p.payload, coalesce((SELECT 'running' FROM interrupted), 'waiting')
         FROM taken p ORDER BY p.position"
    )
}

/// Undoes new leases whose key is *busy*: another of its messages has a lease that lasts, or is being settled. Revokes
/// the other leases of these keys, which have expired, by setting their token to 0.
fn give_way(pending: &str) -> String {
    format!(
        "WITH rivals AS MATERIALIZED (
             SELECT p.event_id, p.ordering_key FROM {pending} p
             WHERE p.consumer_group {POSIX} = $1 AND p.state {POSIX} = 'running' AND NOT p.is_behind AND p.token <> 0
                 AND p.event_id NOT IN (SELECT unnest($2::uuid[])) AND (p.ordering_key IN (SELECT unnest($4))) IS TRUE
         ), revoked AS (
             UPDATE {pending} p SET token = 0 WHERE {IN_GROUP} AND p.event_id = ANY (ARRAY(
                 SELECT p.event_id FROM {pending} p
                 WHERE {IN_GROUP} AND p.event_id = ANY (ARRAY(SELECT event_id FROM rivals))
                     AND (p.state = 'running' AND p.available_at <= now()) IS TRUE
                 FOR UPDATE SKIP LOCKED))
             RETURNING p.event_id
         ), busy AS MATERIALIZED (
             SELECT DISTINCT ordering_key FROM rivals WHERE event_id NOT IN (SELECT event_id FROM revoked)
         ), undone AS (
             UPDATE {pending} p SET state = $5, attempts = p.attempts - 1, token = 0, available_at = now() FROM {LEASES}
             WHERE EXISTS (SELECT FROM busy) AND p.event_id = lease.event_id AND {IN_GROUP}
                 AND (p.token = lease.token AND p.ordering_key IN (SELECT ordering_key FROM busy)) IS TRUE
         )
         SELECT ordering_key FROM busy"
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
         SELECT (SELECT ordering_key FROM heads WHERE number = $3), (SELECT count(*) FROM cleared),
                pg_relation_size({relation})",
        start = first_where(">= $2"),
        next = first_where("> heads.ordering_key"),
        clear = set_behind(pending, false, "SELECT event_id FROM heads WHERE is_behind"),
        relation = regclass(pending),
    )
}
