//! Statements that store, change and read pending messages. `$1` is the group, and `$2` usually the id or the ids.

use std::fmt::Write;

use super::bounds::all_messages;
use super::fragments::{CLOCK, COLUMNS, STATE, clear_hints, has_id, next_token, queue, ticks, update_unlocked};
use crate::schema::{Names, regclass};
use crate::transaction::{HAS_STANDBYS, IDENTITY};

/// A `FROM` item for the leases with ids `$2` and tokens `$3`.
///
/// The subqueries hide the array length from the planner, so that one plan serves all calls. The `LIMIT` cuts off
/// nothing, but makes the planner expect a single lease. It then uses index lookups even if the table has no
/// statistics.
pub(super) const LEASES: &str = "\
(SELECT * FROM unnest((SELECT $2::uuid[]), (SELECT $3::bigint[])) LIMIT (SELECT cardinality($2))) \
AS lease (event_id, token)";

/// A condition that holds if `lease` is still the current lease on message `p`.
pub(super) const HAS_LEASE: &str = "(p.token = lease.token AND p.state IN ('running', 'leased')) IS TRUE";

/// A `FROM` item for the single lease with id `$2` and token `$3`.
pub(super) const LEASE: &str = "(SELECT $2, $3) AS lease (event_id, token)";

/// An upsert clause that overwrites the existing row `p` with the new message. The caller can append a `WHERE` clause.
pub(crate) const REPLACE: &str = "\
ON CONFLICT (event_id, consumer_group) DO UPDATE SET
    state = excluded.state, attempts = excluded.attempts, available_at = excluded.available_at,
    token = excluded.token, message_id = excluded.message_id, error = excluded.error,
    published_at = excluded.published_at, subject = excluded.subject, origin = excluded.origin,
    ordering_key = excluded.ordering_key, headers = excluded.headers, payload = excluded.payload,
    created_at = excluded.created_at, position = excluded.position, is_behind = excluded.is_behind,
    is_enqueued = excluded.is_enqueued, lane = excluded.lane, notes = excluded.notes";

/// A `WHERE` clause for [`REPLACE`] that leaves the existing row alone if someone else holds a lease on it.
pub(crate) const UNLESS_LEASED: &str =
    "WHERE p.state IN ('waiting', 'dead') OR p.token = excluded.token OR p.available_at <= clock_timestamp()";

#[derive(Debug)]
pub(crate) struct MessagesSql {
    /// Inserts a batch of messages. Returns the [`IDENTITY`] columns (such as the transaction id), the stored ids as a
    /// `bytea` of concatenated UUIDs, and the table size.
    pub(crate) park: String,
    /// Makes the messages `$2` visible to dequeues by clearing their `is_behind` flag. This transaction must have just
    /// inserted them.
    pub(crate) clear_hints: String,
    pub(crate) acquire: String,
    pub(crate) remaining: String,
    pub(crate) renew: String,
    pub(crate) blocked_keys: String,
    pub(crate) find: String,
    pub(crate) list: String,
    pub(crate) count: String,
    /// Like `count`, but avoids scanning old deleted rows. It only scans messages created at or after `$3`. `$2` must
    /// list the ids of all older messages, which it looks up individually.
    pub(crate) count_within: String,
}

impl MessagesSql {
    pub(super) fn new(Names { pending, .. }: &Names) -> Self {
        let is_this = has_id("$2");
        let is_leased = format!("{} AND {HAS_LEASE}", has_id("lease.event_id"));
        let count = |messages: &str| {
            format!(
                "SELECT {STATE}, count(*), {} FROM {messages} GROUP BY 1",
                ticks("min(created_at)")
            )
        };
        Self {
            park: format!(
                "WITH parked AS ({} {REPLACE} {UNLESS_LEASED} RETURNING p.event_id)
                 SELECT {IDENTITY}, string_agg(uuid_send(event_id), ''), pg_relation_size({}) FROM parked",
                insert_messages(pending, "true", "true", false),
                regclass(pending),
            ),
            clear_hints: clear_hints(pending, "SELECT unnest($2::uuid[])"),
            acquire: acquire(pending, &is_this),
            remaining: format!(
                "SELECT (extract(epoch FROM available_at - clock_timestamp()) * 1000000)::bigint
                 FROM {pending} p WHERE {is_this}"
            ),
            // A handler's transaction may have locked a row in order to delete the finished message. We don't wait for
            // it, and don't extend that lease. The row is still visible to the `SELECT`, so we report the lease as
            // valid.
            renew: format!(
                "WITH renewed AS ({}) SELECT p.event_id FROM {pending} p, {LEASES} WHERE {is_leased}",
                update_unlocked(
                    pending,
                    "available_at = clock_timestamp() + $4 * interval '1 microsecond'",
                    &format!("{LEASES} WHERE {is_leased}"),
                ),
            ),
            // Returns the ordering keys in `$2` that have a waiting or running message. Each key is scanned backward,
            // because a forward scan would first have to skip the index entries of the key's deleted messages.
            blocked_keys: format!(
                "SELECT asked.key FROM unnest((SELECT $2::text[])) AS asked (key),
                     LATERAL (SELECT FROM {same_key} ORDER BY q.position DESC LIMIT 1) AS last",
                same_key = queue(pending, "= asked.key"),
            ),
            find: format!("SELECT {COLUMNS}, p.headers, p.payload FROM {pending} p WHERE {is_this}"),
            list: format!(
                "SELECT {COLUMNS}, '[]', ''::bytea FROM {pending} p
                 WHERE p.consumer_group = $1 AND ({STATE} = ANY ($2)) IS TRUE
                   AND (p.created_at, p.event_id) > (timestamptz 'epoch' + $3 * interval '1 microsecond', $4)
                 ORDER BY p.created_at, p.event_id LIMIT $5"
            ),
            count: count(&format!("{pending} p WHERE consumer_group = $1")),
            count_within: count(&format!("({}) AS p", all_messages(pending))),
        }
    }
}

/// The names and default values of the `text[]` arguments of a batch insert. Each array has one element per message,
/// but can omit trailing elements that have the default value.
///
/// For numeric columns, an empty string means NULL. `role` is one of:
///
/// - empty, if the message has no ordering key
/// - `behind`, if the message is waiting and follows another waiting message with its key in this batch
/// - `first` otherwise
pub(crate) const PARKED_TEXTS: [(&str, &str); 16] = [
    ("state", "waiting"),
    ("attempts", "0"),
    ("token", "0"),
    ("message_id", ""),
    ("error", ""),
    ("subject", ""),
    ("origin", ""),
    ("ordering_key", ""),
    ("role", ""),
    ("headers", "[]"),
    ("payload_start", "0"),
    ("payload_length", "0"),
    ("delay", "0"),
    ("published_at", ""),
    ("lane", ""),
    ("notes", ""),
];

/// Returns an `INSERT` (aliased `p`) of the messages that satisfy `condition`. `$2` holds the ids and `$3` the
/// concatenated payloads. The [`PARKED_TEXTS`] arrays follow.
///
/// If the SQL condition `has_hints` holds, a message that waits behind another one with its ordering key in this batch
/// is flagged `is_behind`, so that dequeues skip it. `is_enqueued` says whether the same statement inserts the
/// messages' records.
pub(super) fn insert_messages(pending: &str, condition: &str, has_hints: &str, is_enqueued: bool) -> String {
    let mut arrays = String::new();
    let mut texts = String::new();
    for ((name, default_value), number) in PARKED_TEXTS.iter().zip(4..) {
        let _ = write!(arrays, ", unnest((SELECT ${number}::text[])) AS {name}");
        let _ = write!(texts, ", coalesce({name}, '{default_value}') AS {name}");
    }
    format!(
        "INSERT INTO {pending} AS p (consumer_group, event_id, state, attempts, token, message_id, error, subject,
                                     origin, ordering_key, is_behind, headers, payload, available_at, published_at,
                                     lane, notes, is_enqueued)
         SELECT $1, event_id, state, attempts::bigint, token::bigint, message_id, error, subject, origin,
             CASE WHEN role <> '' THEN ordering_key END, role = 'behind' AND {has_hints}, headers,
             substr($3, payload_start::int + 1, payload_length::int),
             clock_timestamp() + nullif(delay, '')::bigint * interval '1 microsecond',
             timestamptz 'epoch' + nullif(published_at, '')::bigint * interval '1 microsecond', lane, notes, {is_enqueued}
         FROM (SELECT event_id{texts} FROM (SELECT unnest((SELECT $2::uuid[])) AS event_id{arrays}) AS given) AS m
         WHERE {condition}"
    )
}

/// Returns the statement that acquires a lease. It never locks or waits for an existing row, except to take over an
/// expired lease. Otherwise, competing consumers could block the lease's holder from renewing or settling it.
fn acquire(pending: &str, is_this: &str) -> String {
    let token = next_token(CLOCK);
    format!(
        "WITH ended AS MATERIALIZED (
             SELECT FROM {pending} p WHERE {is_this} AND state = 'leased' AND available_at <= clock_timestamp()
             FOR UPDATE SKIP LOCKED
         ), taken_over AS (
             UPDATE {pending} p SET attempts = p.attempts + 1, token = {token},
                 available_at = clock_timestamp() + $3 * interval '1 microsecond'
             FROM ended WHERE {is_this} RETURNING p.attempts, p.token
         ), created AS (
             INSERT INTO {pending} (consumer_group, event_id, state, attempts, available_at, token)
             SELECT $1, $2, 'leased', 1, clock_timestamp() + $3 * interval '1 microsecond',
                    (extract(epoch FROM clock_timestamp()) * 1000000)::bigint
             WHERE NOT EXISTS (SELECT FROM {pending} p WHERE {is_this})
             ON CONFLICT DO NOTHING RETURNING attempts, token
         )
         SELECT attempts, token, {HAS_STANDBYS} FROM (TABLE taken_over UNION ALL TABLE created) AS leased"
    )
}
