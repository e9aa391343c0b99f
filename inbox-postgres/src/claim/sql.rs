//! Statements that write and read records. `$1` is the group, and `$2` the id or the ids.

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Delivery};

use crate::connection::columns;
use crate::schema::{Names, literal, regclass};
use crate::transaction::{HAS_STANDBYS, IDENTITY, identity_row};

/// The explicit conflict target ensures that violating any other unique index raises an error, instead of being
/// mistaken for a duplicate.
const ON_CONFLICT_DO_NOTHING: &str = "ON CONFLICT (event_id, consumer_group) DO NOTHING";

const ROWS_WITH_FINGERPRINTS: &str = "\
SELECT $1, a.event_id, nullif(a.fingerprint, '00000000-0000-0000-0000-000000000000')
                 FROM unnest($2::uuid[], $3::uuid[]) AS a (event_id, fingerprint)";

columns! { record_row { ID, PROCESSED_AT, FINGERPRINT, HAS_STANDBYS, TABLE_SIZE } }
columns! { answer_row { ANSWER, HAS_STANDBYS } }
columns! { batch_row after identity_row { INSERTED, NEW_IDS } }
columns! { batch_of_new_row after identity_row { INSERTED, RECORD } }

#[derive(Debug)]
pub(crate) struct ClaimSql {
    pub(super) table: String,
    /// Inserts that omit the `fingerprint` (payload hash) column. They also work on a table created by the Python
    /// library nats-outbox, which has no such column.
    pub(crate) plain: Inserts,
    /// Inserts that also store a fingerprint (a payload hash). `$3` is the fingerprint, or an array of them for a
    /// batch. In the array, the nil UUID stands for a message without a fingerprint.
    pub(crate) with_fingerprint: Inserts,
    /// Returns a [`record_row`] for each id that has a record.
    pub(crate) find: String,
    /// Returns a `(table size, id)` row for each id that has a record. If no id has one, returns a single
    /// `(table size, NULL)` row. We use the size to decide when the server must replan our statements.
    pub(crate) find_ids: String,
    pub(crate) write_answer: String,
    pub(crate) find_answer: String,
}

#[derive(Debug)]
pub(crate) struct Inserts {
    pub(crate) one: String,
    /// Inserts one record. If the message is new, returns the [`IDENTITY`] columns, such as the transaction id and
    /// backend PID. Otherwise returns no row.
    pub(crate) one_with_identity: String,
    /// Inserts the missing records of a batch. Returns one row with:
    ///
    /// - the [`IDENTITY`] columns, such as the transaction id and backend PID
    /// - the number of new ids
    /// - the new ids as concatenated bytes, or NULL if all ids are new
    pub(crate) batch: String,
    /// Inserts the ids that we expect to be new, without `ON CONFLICT`. Fails if one of them already has a record.
    ///
    /// The last argument is a separate array of the ids that we expect to be duplicates. The statement looks up their
    /// records, and inserts nothing if one is missing.
    ///
    /// Returns a row for each duplicate found, or a single row if there is none. Each row has:
    ///
    /// - the [`IDENTITY`] columns, such as the transaction id and backend PID
    /// - the number of inserted records
    /// - the duplicate's [`record_row`], or NULLs
    pub(crate) batch_of_new: String,
}

impl ClaimSql {
    pub(super) fn new(Names { table, .. }: &Names) -> Self {
        Self {
            table: table.clone(),
            plain: Inserts::new(table, "", "$1, $2", "SELECT $1, unnest($2::uuid[])", "$3"),
            with_fingerprint: Inserts::new(table, ", fingerprint", "$1, $2, $3", ROWS_WITH_FINGERPRINTS, "$4"),
            find: find_records(table, "$2"),
            find_ids: format!(
                "SELECT {size}, found.event_id FROM (SELECT) AS once LEFT JOIN ({find}) AS found ON true",
                size = size(table),
                find = find_records(table, "$2"),
            ),
            write_answer: write_answer(table),
            find_answer: format!(
                "SELECT answer, {HAS_STANDBYS} FROM {table} WHERE consumer_group = $1 AND event_id = $2"
            ),
        }
    }

    /// Returns [`Inserts::one_with_identity`] with its arguments inlined as literals, so that it can be sent together
    /// with `BEGIN`.
    pub(crate) fn with_values(&self, group: &ConsumerGroup, delivery: Delivery) -> String {
        let (column, value) = match fingerprint(delivery) {
            None => ("", String::new()),
            Some(fingerprint) => (", fingerprint", format!(", '{fingerprint}'")),
        };
        format!(
            "INSERT INTO {table} (consumer_group, event_id{column}) VALUES ({group}, '{id}'{value}) \
             {ON_CONFLICT_DO_NOTHING} RETURNING {IDENTITY}",
            table = self.table,
            id = delivery.id().as_uuid(),
            group = literal(group.as_str()),
        )
    }
}

impl Inserts {
    fn new(table: &str, extra_column: &str, one_row: &str, many_rows: &str, known_ids: &str) -> Self {
        let target = format!("{table} (consumer_group, event_id{extra_column})");
        let one = format!("INSERT INTO {target} VALUES ({one_row}) {ON_CONFLICT_DO_NOTHING}");
        Self {
            one_with_identity: format!("{one} RETURNING {IDENTITY}"),
            one,
            // Inserts the records in array order. The ids are sorted, so overlapping batches lock them in the same
            // order and cannot deadlock.
            batch: format!(
                "WITH claimed AS (INSERT INTO {target} {many_rows} {ON_CONFLICT_DO_NOTHING} RETURNING event_id)
                 SELECT {IDENTITY}, count(*), CASE WHEN count(*) < cardinality($2::uuid[])
                     THEN (SELECT string_agg(uuid_send(event_id), '') FROM claimed) END FROM claimed"
            ),
            // The `has_key` CTE inserts nothing, but its `ON CONFLICT` fails if the primary key has been dropped.
            // Without that check, the plain insert would accept every id as new.
            batch_of_new: format!(
                "WITH known AS MATERIALIZED ({find}),
                     has_key AS (INSERT INTO {target} {many_rows} WHERE false {ON_CONFLICT_DO_NOTHING}),
                     claimed AS (
                         INSERT INTO {target} {many_rows}
                         WHERE (SELECT count(*) = cardinality({known_ids}::uuid[]) FROM known) RETURNING 1)
                 SELECT summary.*, known.* FROM (SELECT {IDENTITY}, count(*) FROM claimed) AS summary
                 LEFT JOIN known ON true",
                find = find_records(table, known_ids),
            ),
        }
    }
}

/// Returns a query with a [`record_row`] for each of the `ids` that has a record.
///
/// The SQL has three deliberate quirks:
///
/// - The `missing` subquery supplies a NULL `fingerprint`. The unqualified column name resolves to that NULL if the
///   table has no such column.
/// - `LIMIT 1` makes the planner do one index lookup per id. It might otherwise scan all records of the consumer group,
///   if it expects the group to be small.
/// - The subquery around `ids` hides the array's length from the planner, so that one plan serves all calls.
pub(crate) fn find_records(table: &str, ids: &str) -> String {
    format!(
        "SELECT a.event_id, record.*, {HAS_STANDBYS}, {size}
         FROM unnest((SELECT {ids}::uuid[])) AS a (event_id), (SELECT NULL::uuid AS fingerprint) AS missing, LATERAL (
             SELECT (extract(epoch FROM t.processed_at) * 1000000)::bigint, fingerprint FROM {table} t
             WHERE t.event_id = a.event_id AND t.consumer_group = (SELECT $1) LIMIT 1) AS record",
        size = size(table),
    )
}

/// Returns a statement that stores the handler's result (`$3`) in a record. It returns the table size, which we use to
/// decide when the server must replan our statements.
pub(crate) fn write_answer(table: &str) -> String {
    let size = size(table);
    format!("UPDATE {table} SET answer = $3 WHERE consumer_group = $1 AND event_id = $2 RETURNING {size}")
}

/// Returns an expression for the size of the table in bytes. The server reports 0 for a partitioned table, so this then
/// measures one partition. All partitions grow at about the same rate.
fn size(table: &str) -> String {
    format!(
        "(SELECT coalesce(nullif(pg_relation_size({table}), 0),
             (SELECT pg_relation_size(relid) FROM pg_partition_tree({table}) WHERE isleaf LIMIT 1), 0))",
        table = regclass(table)
    )
}

/// Returns a fingerprint as the table stores it.
pub(crate) fn fingerprint(delivery: Delivery) -> Option<Uuid> {
    delivery.fingerprint().map(|value| Uuid::from_bytes(value.into()))
}
