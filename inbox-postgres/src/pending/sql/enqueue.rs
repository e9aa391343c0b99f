//! Statements that claim and park new messages. They do not read their keys' other messages: see `sql::take`.
//!
//! Each writes both the records and the messages, or fails. So a caller that cancels it, or ignores its error, cannot commit
//! a record without its message.

use std::sync::OnceLock;

use super::messages::{PARKED_TEXTS, REPLACE, UNLESS_LEASED, insert_messages};
use crate::pending::wakeup::HOLD_LOCK;
use crate::schema::{Names, regclass};
use crate::transaction::IDENTITY;

/// Fails with `UNDEFINED_OBJECT`. Plain SQL has no other way to raise an error with a text for the server's log.
const RAISE_LEASED: &str = "current_setting('inbox: a message was leased while it was being enqueued')";

#[derive(Debug)]
pub(crate) struct EnqueueSql {
    /// Returns the number of columns `fingerprint`, or no row if the table is missing. That of nats-outbox has none.
    pub(crate) count_fingerprints: String,
    /// The result of that statement.
    has_fingerprints: OnceLock<bool>,
    plain: Enqueues,
    with_fingerprint: Enqueues,
}

/// These take the group first. Their last arguments are the *claims*: the ids in ascending order, their fingerprints (the nil
/// UUID for none), and whether to leave out the ids of pending messages (0 or 1).
///
/// They return the transaction's identity, the bytes of the new ids, those of the ids that were leased, and the size of
/// the table.
#[derive(Debug)]
pub(crate) struct Enqueues {
    /// Takes one message, and no arrays.
    one: String,
    /// Takes the arguments of `park`.
    batch: String,
}

impl EnqueueSql {
    pub(super) fn new(names: &Names) -> Self {
        Self {
            count_fingerprints: format!(
                "SELECT count(*) FILTER (WHERE attname = 'fingerprint') FROM pg_attribute WHERE attrelid = {}
                 HAVING count(*) > 0",
                regclass(&names.table)
            ),
            has_fingerprints: OnceLock::new(),
            plain: Enqueues::new(names, "", ""),
            with_fingerprint: Enqueues::new(
                names,
                ", fingerprint",
                ", nullif(fingerprint, '00000000-0000-0000-0000-000000000000')",
            ),
        }
    }

    /// Returns the statements that fit the table of records, if that is known.
    pub(crate) fn cached(&self) -> Option<&Enqueues> {
        self.has_fingerprints.get().map(|known| self.choose(*known))
    }

    /// Remembers whether the records have fingerprints, and returns the statements that fit.
    pub(crate) fn choose(&self, has_fingerprints: bool) -> &Enqueues {
        if *self.has_fingerprints.get_or_init(|| has_fingerprints) {
            &self.with_fingerprint
        } else {
            &self.plain
        }
    }
}

impl Enqueues {
    /// Returns the statement for this many messages.
    pub(crate) fn for_count(&self, messages: usize) -> &str {
        if messages == 1 { &self.one } else { &self.batch }
    }

    /// `column` and `value` complete the record.
    fn new(Names { table, pending, .. }: &Names, column: &str, value: &str) -> Self {
        let statement = |ids: &str, claims: &str, skips_pending: &str, parked: &str| {
            // A handler that has settled a message is updating its record, and the insert would wait for it. Others still
            // see the pending message.
            format!(
                "WITH found AS MATERIALIZED ({found}), claimed AS (
                     INSERT INTO {table} (consumer_group, event_id{column})
                     SELECT $1, event_id{value} FROM ({claims}) AS new (event_id, fingerprint)
                     WHERE event_id NOT IN (SELECT event_id FROM found WHERE state <> 'leased' OR NOT is_due)
                     ON CONFLICT (event_id, consumer_group) DO NOTHING RETURNING event_id
                 ), {parked}
                 SELECT {IDENTITY}, string_agg(uuid_send(event_id), ''),
                     (SELECT string_agg(uuid_send(event_id), '') FROM found WHERE state = 'leased'),
                     pg_relation_size({relation}), {HOLD_LOCK},
                     CASE WHEN count(*) < (SELECT count(*) FROM claimed) THEN {RAISE_LEASED} END
                 FROM parked",
                found = find_pending(pending, ids, &checks_pending(skips_pending)),
                relation = regclass(pending),
            )
        };
        let one = format!(
            "parked AS (
                 INSERT INTO {pending} AS p (consumer_group, event_id, state, attempts, token, message_id, subject,
                     origin, headers, payload, available_at, published_at, ordering_key)
                 SELECT $1, event_id, 'waiting', 0, 0, $2, $3, $4, $5, $6,
                     clock_timestamp() + $7 * interval '1 microsecond',
                     timestamptz 'epoch' + $8 * interval '1 microsecond', $9
                 FROM claimed {REPLACE} {UNLESS_LEASED} RETURNING p.event_id
             )"
        );

        let [ids, fingerprints, skips_pending] = [4, 5, 6].map(|number| format!("${}", PARKED_TEXTS.len() + number));
        // The subqueries hide the number of ids, so that one plan serves all calls.
        let ids = format!("(SELECT {ids}::uuid[])::uuid[]");
        let claims = format!("SELECT unnest({ids}), unnest((SELECT {fingerprints}::uuid[]))");
        // This also makes all claims precede the first message. With a duplicate, a hint might lack its witness.
        let are_all_new = "(SELECT count(*) = cardinality($2::uuid[]) FROM claimed)";
        // `IS TRUE` prevents a join, which could change the order.
        let is_new = format!("({are_all_new} OR event_id IN (SELECT event_id FROM claimed)) IS TRUE");
        let insert_if = |condition: &str| insert_messages(pending, &format!("{condition} AND {is_new}"), are_all_new);
        // `ON CONFLICT` would look for each id again, and write twice to the log. A lease that has begun since the look
        // makes the plain statement fail.
        let replaces_nothing = format!(
            "({} AND NOT EXISTS (SELECT FROM found WHERE state = 'leased'))",
            checks_pending(&skips_pending)
        );
        let batch = format!(
            "inserted AS ({} RETURNING p.event_id), replaced AS ({} {REPLACE} {UNLESS_LEASED} RETURNING p.event_id),
             parked AS (SELECT event_id FROM inserted UNION ALL SELECT event_id FROM replaced)",
            insert_if(&replaces_nothing),
            insert_if(&format!("NOT {replaces_nothing}")),
        );
        Self {
            one: statement("ARRAY[$10::uuid]", "SELECT $10::uuid, $11::uuid", "$12", &one),
            batch: statement(&ids, &claims, &skips_pending, &batch),
        }
    }
}

/// Returns the condition under which a statement looks for pending messages. At SERIALIZABLE, that would make transactions
/// with different ids conflict.
fn checks_pending(skips_pending: &str) -> String {
    format!("(SELECT {skips_pending} = 1 AND current_setting('transaction_isolation') <> 'serializable')")
}

/// Returns a query for the pending messages with the `ids`, which reads nothing unless `condition` holds.
///
/// It runs in the application's transaction, so no setting keeps the planner from reading the whole table. But the planner
/// expects many rows of the series, and that the limit takes few. So it avoids a sort, and uses the primary key for all but the
/// smallest tables, whatever the statistics say. Neither the series nor the limit changes the result.
fn find_pending(pending: &str, ids: &str, condition: &str) -> String {
    format!(
        "SELECT p.event_id, p.state, p.available_at <= clock_timestamp() AS is_due, generate_series(1, (SELECT 1))
         FROM {pending} p WHERE {condition} AND p.event_id = ANY ({ids}) AND (p.consumer_group = $1) IS TRUE
         ORDER BY p.event_id LIMIT (SELECT cardinality({ids}))"
    )
}
