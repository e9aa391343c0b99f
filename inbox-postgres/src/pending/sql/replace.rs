//! Statements that replace or delete one pending message, in the store's or the application's transaction. `$1` is the
//! group and `$2` the id.

use super::fragments::{COLUMNS, bring_forward, by_id, has_id, next_waiting, timestamp};
use super::messages::REPLACE;
use crate::schema::{Names, regclass};
use crate::transaction::IDENTITY;

/// The statements that replace or delete a message. `store` and `delete` both return one row with:
///
/// - the previous message and its position, or NULLs
/// - 1 on success, or 0 if another transaction inserted the row concurrently and the caller must retry
/// - the table size
/// - the [`IDENTITY`] columns, such as the transaction id
#[derive(Debug)]
pub(crate) struct ReplaceSql {
    /// Inserts or replaces the message. Further arguments: the token, original id, subject, origin, headers, payload,
    /// publication time, delay, due time (or NULL), lane, and notes.
    pub(crate) store: String,
    pub(crate) delete: String,
    /// After a message was removed, makes the next waiting message with its ordering key visible to dequeues (see
    /// `sql::take`). Arguments: the group, and the removed message's ordering key and position.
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
            // Update the row instead of deleting and reinserting it, so that a transaction waiting for its lock finds
            // the new version.
            store: format!(
                "WITH previous AS MATERIALIZED (SELECT {columns} FROM {pending} p WHERE {is_this} FOR UPDATE), stored AS (
                     INSERT INTO {pending} AS p (consumer_group, event_id, state, attempts, token, message_id, subject,
                         origin, headers, payload, published_at, available_at, lane, notes)
                     SELECT $1, $2, 'waiting', 0, $3, $4, $5, $6, $7, $8, {published_at},
                         greatest(clock_timestamp() + $10 * interval '1 microsecond', {time}), $12, $13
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
