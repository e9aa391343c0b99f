//! Statements that replace or delete one pending message in any transaction. They take the group and the id first.

use super::fragments::{COLUMNS, bring_forward, by_id, has_id, next_waiting, timestamp};
use super::messages::REPLACE;
use crate::schema::{Names, regclass};
use crate::transaction::IDENTITY;

/// The first two return one row: the previous message or NULLs, its position, whether the statement has done its work (0 or
/// 1), the size of the table, and the identity. It has not if another transaction has inserted the row meanwhile.
#[derive(Debug)]
pub(crate) struct ReplaceSql {
    /// Also takes the token, original id, subject, origin, headers, payload, time of publication, and the delay or the time.
    pub(crate) store: String,
    pub(crate) delete: String,
    /// Takes the group, and the ordering key and the position of a deleted message. See `sql::take`.
    pub(crate) hand_over: String,
}

impl ReplaceSql {
    pub(super) fn new(Names { pending, .. }: &Names) -> Self {
        let is_this = format!("{} AND (p.state <> 'leased') IS TRUE", has_id("$2"));
        let columns = format!("{COLUMNS}, p.headers, p.payload, p.position");
        let select_result = |is_done: &str| {
            format!(
                "SELECT previous.*, ({is_done})::int::bigint, pg_relation_size({}), {IDENTITY}
                 FROM (SELECT) AS one LEFT JOIN previous ON true",
                regclass(pending)
            )
        };
        let next = format!(
            "SELECT next.event_id FROM (SELECT $2::text COLLATE \"C\" AS ordering_key, $3::bigint AS position) p,
                 LATERAL ({}) AS next",
            next_waiting(pending, "true")
        );
        Self {
            // An update, because a transaction that waits for the row then finds its new version.
            store: format!(
                "WITH previous AS MATERIALIZED (SELECT {columns} FROM {pending} p WHERE {is_this} FOR UPDATE), stored AS (
                     INSERT INTO {pending} AS p (consumer_group, event_id, state, attempts, token, message_id, subject,
                         origin, headers, payload, published_at, available_at)
                     SELECT $1, $2, 'waiting', 0, $3, $4, $5, $6, $7, $8, {published_at},
                         greatest(clock_timestamp() + $10 * interval '1 microsecond', {time})
                     FROM (SELECT count(*) FROM previous) AS locked
                     {REPLACE} WHERE EXISTS (SELECT FROM previous) RETURNING 1
                 ) {}",
                select_result("EXISTS (SELECT FROM stored)"),
                published_at = timestamp("$9"),
                time = timestamp("$11"),
            ),
            delete: format!(
                "WITH previous AS (DELETE FROM {pending} p WHERE {is_this} RETURNING {columns}) {}",
                select_result(&format!(
                    "EXISTS (SELECT FROM previous) OR NOT EXISTS (SELECT FROM {pending} p WHERE {is_this})"
                )),
            ),
            hand_over: format!(
                "UPDATE {pending} p SET {} FROM {}",
                bring_forward("clock_timestamp()"),
                by_id(&next)
            ),
        }
    }
}
