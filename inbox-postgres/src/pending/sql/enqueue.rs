//! Statements that enqueue messages. For each new message, they insert a deduplication record and a row in the pending
//! table.
//!
//! One statement does both inserts, so they succeed or fail together. A caller that cancels the statement or ignores
//! its error therefore can't commit a record without its message.
//!
//! The statements never read other messages with the same ordering key, so they don't wait for dequeues of those
//! messages (see `sql::take`).

use std::sync::OnceLock;

use super::messages::{PARKED_TEXTS, REPLACE, UNLESS_LEASED, insert_messages};
use crate::pending::wakeup::HOLD_LOCK;
use crate::schema::{Names, regclass};
use crate::transaction::IDENTITY;

/// An expression that fails the enqueue with `UNDEFINED_OBJECT`. Plain SQL has no `RAISE`, so we read a setting that
/// doesn't exist. Its name serves as the error message in the server log.
const RAISE_LEASED: &str = "current_setting('inbox: a message was leased while it was being enqueued')";

#[derive(Debug)]
pub(crate) struct EnqueueSql {
    /// Returns 1 if the records table has the `fingerprint` column for payload hashes, 0 if not, and no row if the
    /// table is missing. Tables created by the Python library nats-outbox lack the column.
    pub(crate) count_fingerprints: String,
    /// The cached result of `count_fingerprints`.
    has_fingerprints: OnceLock<bool>,
    plain: Enqueues,
    with_fingerprint: Enqueues,
}

/// The enqueue statements. Their arguments are:
///
/// 1. the group
/// 2. the message data, in several arguments
/// 3. the ids, in ascending order
/// 4. each id's payload hash (fingerprint), or the nil UUID for none
/// 5. 1 to skip ids that already have a pending row, and otherwise 0
///
/// Both statements return the columns of an `Identity` (such as the transaction id), the new ids, the ids that someone
/// else has leased, and the pending table's size. Each id list is a `bytea` of concatenated UUIDs.
#[derive(Debug)]
pub(crate) struct Enqueues {
    /// Enqueues one message, passed as scalar arguments.
    one: String,
    /// Enqueues a batch, passed as one array per column (see [`insert_messages`]).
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

    /// Returns the statements for the records table, or `None` if we don't know yet whether it has a `fingerprint`
    /// column.
    pub(crate) fn cached(&self) -> Option<&Enqueues> {
        self.has_fingerprints.get().map(|known| self.choose(*known))
    }

    /// Caches whether the records table has a `fingerprint` column, and returns the matching statements.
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

    /// Builds the statements. `column` and `value` are SQL fragments that add the `fingerprint` column and its value to
    /// the insert into the records table. Both are empty if the table has no such column.
    fn new(Names { table, pending, .. }: &Names, column: &str, value: &str) -> Self {
        let statement = |ids: &str, claims: &str, skips_pending: &str, parked: &str| {
            // Don't insert a deduplication record for an id that already has a pending row, unless that row is just an
            // expired lease. A handler may be processing the message and have locked its record, so the insert would
            // block until the handler commits. Reading the pending row doesn't block.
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
                     origin, headers, payload, available_at, published_at, ordering_key, lane, notes, is_enqueued)
                 SELECT $1, event_id, 'waiting', 0, 0, $2, $3, $4, $5, $6,
                     clock_timestamp() + $7 * interval '1 microsecond',
                     timestamptz 'epoch' + $8 * interval '1 microsecond', $9, $10, $11, true
                 FROM claimed {REPLACE} {UNLESS_LEASED} RETURNING p.event_id
             )"
        );

        let [ids, fingerprints, skips_pending] = [4, 5, 6].map(|number| format!("${}", PARKED_TEXTS.len() + number));
        // The subqueries hide the number of ids from the planner, so that one plan serves all calls.
        let ids = format!("(SELECT {ids}::uuid[])::uuid[]");
        let claims = format!("SELECT unnest({ids}), unnest((SELECT {fingerprints}::uuid[]))");
        // A message that follows another one with its ordering key is flagged `is_behind`, which hides it from dequeues
        // until its turn. If the earlier message is skipped as a duplicate, that turn may never come. We therefore only
        // set flags if every message is new.
        //
        // Counting `claimed` also makes the server insert all records before it inserts the first message.
        let are_all_new = "(SELECT count(*) = cardinality($2::uuid[]) FROM claimed)";
        // `IS TRUE` keeps the planner from using a join, which could reorder the messages.
        let is_new = format!("({are_all_new} OR event_id IN (SELECT event_id FROM claimed)) IS TRUE");
        let insert_if =
            |condition: &str| insert_messages(pending, &format!("{condition} AND {is_new}"), are_all_new, true);
        // `ON CONFLICT` is only needed to overwrite a `leased` row with the same id. If we found no such row, use a
        // plain `INSERT`, because `ON CONFLICT` would look up each id again and write to the WAL twice. If a consumer
        // has leased one of the ids in the meantime, the plain insert fails with a unique violation.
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
            one: statement("ARRAY[$12::uuid]", "SELECT $12::uuid, $13::uuid", "$14", &one),
            batch: statement(&ids, &claims, &skips_pending, &batch),
        }
    }
}

/// Returns the condition under which an enqueue checks for existing pending rows. The check is skipped at SERIALIZABLE,
/// where the read would make transactions with unrelated ids conflict.
fn checks_pending(skips_pending: &str) -> String {
    format!("(SELECT {skips_pending} = 1 AND current_setting('transaction_isolation') <> 'serializable')")
}

/// Returns a query for the pending messages with the given `ids`. It reads nothing unless `condition` holds.
///
/// The query runs in the application's transaction, where we don't disable sequential scans. Two no-ops steer the
/// planner to the primary key instead:
///
/// - `generate_series` returns one row, but makes the planner expect many.
/// - The `LIMIT` cuts off nothing, but makes the planner expect that few of those rows are needed.
///
/// Reading the primary key in order then looks cheaper than scanning and sorting, on all but the smallest tables and
/// regardless of statistics.
fn find_pending(pending: &str, ids: &str, condition: &str) -> String {
    format!(
        "SELECT p.event_id, p.state, p.available_at <= clock_timestamp() AS is_due, generate_series(1, (SELECT 1))
         FROM {pending} p WHERE {condition} AND p.event_id = ANY ({ids}) AND (p.consumer_group = $1) IS TRUE
         ORDER BY p.event_id LIMIT (SELECT cardinality({ids}))"
    )
}
