//! Statements that store, change and read pending messages. `$1` is the group, and `$2` usually the id or the ids.

use super::fragments::{COLUMNS, IN_GROUP, NEXT_TOKEN, queue};
use super::names::{Names, regclass};
use crate::identity::IDENTITY;

/// The leases with the ids `$2` and the tokens `$3`. The subqueries hide their number, so that one plan serves all
/// calls. With the unknown limit, the planner expects a single lease, and looks it up even if the table has no
/// statistics.
pub(super) const LEASES: &str = "\
(SELECT * FROM unnest((SELECT $2::uuid[]), (SELECT $3::bigint[])) LIMIT (SELECT cardinality($2))) \
AS lease (event_id, token)";

/// Lets a new pending message replace the row `p`, unless someone else holds a lease on it.
pub(super) const REPLACE_UNLESS_LEASED: &str = "\
ON CONFLICT (event_id, consumer_group) DO UPDATE SET
    state = excluded.state, attempts = excluded.attempts, available_at = excluded.available_at,
    token = excluded.token, message_id = excluded.message_id, error = excluded.error,
    published_at = excluded.published_at, subject = excluded.subject, origin = excluded.origin,
    ordering_key = excluded.ordering_key, headers = excluded.headers, payload = excluded.payload,
    created_at = excluded.created_at, position = excluded.position, is_behind = excluded.is_behind
WHERE p.state IN ('waiting', 'dead') OR p.token = excluded.token OR p.available_at <= clock_timestamp()";

pub(crate) struct PendingSql {
    /// Returns the transaction's identity, the bytes of all stored ids, and the size of the table.
    pub(crate) park: String,
    pub(crate) acquire: String,
    pub(crate) remaining: String,
    /// Returns the transaction's identity, and the bytes of the ids that were running and of those that were leased.
    pub(crate) settle: String,
    pub(crate) finish: String,
    pub(crate) renew: String,
    pub(crate) fail: String,
    pub(crate) release: String,
    pub(crate) blocked_keys: String,
    pub(crate) find: String,
    pub(crate) list: String,
    pub(crate) count: String,
}

impl PendingSql {
    pub(super) fn new(Names { table, pending, .. }: &Names) -> Self {
        let is_this = format!("p.event_id = $2 AND {IN_GROUP}");
        let is_leased = format!(
            "p.event_id = lease.event_id AND {IN_GROUP} \
             AND (p.token = lease.token AND p.state IN ('running', 'leased')) IS TRUE"
        );
        Self {
            park: park(pending),
            acquire: acquire(pending, &is_this),
            remaining: format!(
                "SELECT (extract(epoch FROM available_at - clock_timestamp()) * 1000000)::bigint
                 FROM {pending} p WHERE {is_this}"
            ),
            // A running message has a record since it was parked. Its time becomes that of this attempt. Unlike an
            // UPDATE, ON CONFLICT always finds it by the primary key.
            settle: format!(
                "WITH settled AS (
                     DELETE FROM {pending} p USING {LEASES} WHERE {is_leased} RETURNING p.event_id, p.state
                 ), processed AS (
                     INSERT INTO {table} (consumer_group, event_id)
                     SELECT $1, event_id FROM settled WHERE state = 'running' ORDER BY event_id
                     ON CONFLICT (event_id, consumer_group) DO UPDATE SET processed_at = clock_timestamp()
                 )
                 SELECT {IDENTITY}, string_agg(uuid_send(event_id), '') FILTER (WHERE state = 'running'),
                        string_agg(uuid_send(event_id), '') FILTER (WHERE state = 'leased')
                 FROM settled"
            ),
            finish: format!("DELETE FROM {pending} p USING {LEASES} WHERE {is_leased}"),
            // Skips a row if an open transaction has locked it to settle the message. The old version of the row is
            // still visible, so the lease counts as valid.
            renew: format!(
                "WITH renewed AS (
                     UPDATE {pending} p SET available_at = clock_timestamp() + $4 * interval '1 microsecond'
                     WHERE {IN_GROUP} AND p.event_id = ANY (ARRAY(
                         SELECT p.event_id FROM {pending} p, {LEASES} WHERE {is_leased} FOR UPDATE OF p SKIP LOCKED))
                 )
                 SELECT p.event_id FROM {pending} p, {LEASES} WHERE {is_leased}"
            ),
            fail: format!(
                "UPDATE {pending} p SET error = $4, token = {NEXT_TOKEN},
                     available_at = clock_timestamp() + $5 * interval '1 microsecond',
                     state = CASE WHEN $5 IS NULL THEN 'dead' WHEN state = 'running' THEN 'waiting' ELSE state END
                 FROM (SELECT $2, $3) AS lease (event_id, token) WHERE {is_leased} RETURNING p.event_id"
            ),
            release: format!(
                "UPDATE {pending} p SET attempts = attempts - 1, available_at = clock_timestamp(), token = {NEXT_TOKEN},
                     state = CASE state WHEN 'running' THEN 'waiting' ELSE state END
                 FROM {LEASES} WHERE {is_leased} RETURNING p.event_id"
            ),
            // Looks for the last message, because the index still has entries of deleted ones before the first.
            blocked_keys: format!(
                "SELECT asked.key FROM unnest((SELECT $2::text[])) AS asked (key),
                     LATERAL (SELECT FROM {same_key} ORDER BY q.position DESC LIMIT 1) AS last",
                same_key = queue(pending, "= asked.key"),
            ),
            find: format!("SELECT {COLUMNS}, p.headers, p.payload FROM {pending} p WHERE {is_this}"),
            list: format!(
                "SELECT {COLUMNS}, '[]', ''::bytea FROM {pending} p
                 WHERE p.consumer_group = $1 AND p.state = ANY ($2)
                   AND (p.created_at, p.event_id) > (timestamptz 'epoch' + $3 * interval '1 microsecond', $4)
                 ORDER BY p.created_at, p.event_id LIMIT $5"
            ),
            count: format!(
                "SELECT state, count(*), (extract(epoch FROM min(created_at)) * 1000000)::bigint
                 FROM {pending} WHERE consumer_group = $1 GROUP BY state"
            ),
        }
    }
}

/// `$2` is a JSON array with an object per message, and `$3` contains all payloads. A message that is not returned is
/// leased to someone else.
fn park(pending: &str) -> String {
    format!(
        "WITH parked AS (
             INSERT INTO {pending} AS p (consumer_group, event_id, state, attempts, token, message_id, error, subject,
                                         origin, ordering_key, headers, payload, available_at, published_at, is_behind)
             SELECT $1, event_id, state, attempts, token, message_id, error, subject, origin, ordering_key, headers,
                 substr($3, payload_start + 1, payload_length),
                 clock_timestamp() + delay * interval '1 microsecond',
                 timestamptz 'epoch' + published_at * interval '1 microsecond',
                 ordering_key IS NOT NULL AND state = 'waiting' AND 'waiting' IS NOT DISTINCT FROM coalesce(
                     previous_state,
                     (SELECT q.state FROM {same_key} AND q.event_id <> m.event_id ORDER BY q.position DESC LIMIT 1))
             FROM json_to_recordset((SELECT $2::json)) AS m (
                 event_id uuid, state text, attempts bigint, token bigint, message_id text, error text, subject text,
                 origin text, ordering_key text, headers text, payload_start int, payload_length int, delay bigint,
                 published_at bigint, previous_state text)
             {REPLACE_UNLESS_LEASED}
             RETURNING p.event_id
         )
         SELECT {IDENTITY}, string_agg(uuid_send(event_id), ''), pg_relation_size({relation}) FROM parked",
        same_key = queue(pending, "= m.ordering_key"),
        relation = regclass(pending),
    )
}

/// Does not lock or wait for an existing row, except to take over a lease that has ended. Otherwise, other consumers
/// that try to acquire the message could stop its holder from renewing or settling the lease.
fn acquire(pending: &str, is_this: &str) -> String {
    format!(
        "WITH ended AS MATERIALIZED (
             SELECT FROM {pending} p WHERE {is_this} AND state = 'leased' AND available_at <= clock_timestamp()
             FOR UPDATE SKIP LOCKED
         ), taken_over AS (
             UPDATE {pending} p SET attempts = p.attempts + 1, token = {NEXT_TOKEN},
                 available_at = clock_timestamp() + $3 * interval '1 microsecond'
             FROM ended WHERE {is_this} RETURNING p.attempts, p.token
         ), created AS (
             INSERT INTO {pending} (consumer_group, event_id, state, attempts, available_at, token)
             SELECT $1, $2, 'leased', 1, clock_timestamp() + $3 * interval '1 microsecond',
                    (extract(epoch FROM clock_timestamp()) * 1000000)::bigint
             WHERE NOT EXISTS (SELECT FROM {pending} p WHERE {is_this})
             ON CONFLICT DO NOTHING RETURNING attempts, token
         )
         SELECT attempts, token FROM taken_over UNION ALL SELECT attempts, token FROM created"
    )
}
