//! Statements that count records, and that find and delete old rows.

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Purge, PurgeCursor, duration_to_micros};

use crate::schema::Schema;
use crate::schema::fragments::{
    EPOCH, MySqlQuery, NOW, are_messages, grouped, is_group, is_message, literal, query, shared, time,
};

const IDS_PER_DELETE: usize = 1_000;

/// The number of ids per locking read. MariaDB rewrites an `IN` list of 1,000 values as a subquery, and may then read
/// unrelated rows.
const IDS_PER_LOCK: usize = 500;

/// Selects the ages in microseconds of the oldest record without a pending message, and of the newest record.
pub(crate) fn ages(schema: &Schema, group: &ConsumerGroup) -> String {
    let table = &schema.table;
    let not_pending = schema.not_pending();
    let is_group = is_group(group);
    let age = format!(
        "SELECT TIMESTAMPDIFF(MICROSECOND, processed_at, {NOW}) FROM {table} r \
             WHERE {is_group} AND processed_at IS NOT NULL"
    );
    format!(
        "SELECT ({age} AND {not_pending} ORDER BY processed_at LIMIT 1), ({age} ORDER BY processed_at DESC LIMIT 1)"
    )
}

/// Selects the age of the group's newest record in microseconds. Unlike [`ages`], this reads only one index entry.
pub(crate) fn newest_age(Schema { table, .. }: &Schema, group: &ConsumerGroup) -> String {
    let is_group = is_group(group);
    format!("SELECT TIMESTAMPDIFF(MICROSECOND, MAX(processed_at), {NOW}) FROM {table} WHERE {is_group}")
}

/// Counts the records that a purge would delete. The caller must bind the minimum age in microseconds twice.
pub(crate) fn count_old(schema: &Schema, group: &ConsumerGroup) -> MySqlQuery {
    let table = &schema.table;
    let pending_row = schema.pending_row();
    let is_old = format!("r.consumer_group = ? AND r.processed_at < {NOW} - INTERVAL ? MICROSECOND");
    let count = format!(
        "SELECT COUNT(*) FROM {table} r WHERE {is_old} AND NOT EXISTS ( \
             {pending_row} AND (p.state <> 'discarded' OR p.available_at >= {NOW} - INTERVAL ? MICROSECOND))"
    );
    grouped(&shared(count), group)
}

/// Counts the group's newest records, bucketed by age in minutes. The caller must bind the maximum number of records to
/// count.
pub(crate) fn count_by_minute(Schema { table, .. }: &Schema, group: &ConsumerGroup) -> MySqlQuery {
    let count = format!(
        "SELECT age, COUNT(*) FROM ( \
             SELECT TIMESTAMPDIFF(MINUTE, processed_at, {NOW}) AS age FROM {table} \
             WHERE consumer_group = ? ORDER BY processed_at DESC LIMIT ? \
         ) newest GROUP BY age ORDER BY age"
    );
    grouped(&shared(count), group)
}

pub(crate) fn oldest(Schema { table, .. }: &Schema, group: &ConsumerGroup) -> MySqlQuery {
    let oldest =
        format!("SELECT TIMESTAMPDIFF(MICROSECOND, {EPOCH}, MIN(processed_at)) FROM {table} WHERE consumer_group = ?");
    grouped(&shared(oldest), group)
}

pub(crate) fn groups(Schema { table, pending, .. }: &Schema) -> MySqlQuery {
    query(&shared(format!(
        "SELECT DISTINCT consumer_group FROM {table} UNION SELECT DISTINCT consumer_group FROM {pending} ORDER BY 1"
    )))
}

/// Returns an `EXPLAIN` statement whose `rows` column estimates the number of records in the group.
pub(crate) fn estimate(Schema { table, .. }: &Schema, group: &ConsumerGroup) -> String {
    let is_group = is_group(group);
    format!("EXPLAIN FORMAT=TRADITIONAL SELECT 1 FROM {table} WHERE {is_group}")
}

/// The statements for one step of a purge.
pub(crate) struct OldRows<'p> {
    schema: &'p Schema,
    group: &'p ConsumerGroup,
    /// A `FROM ... WHERE` fragment that reads the group's records (alias `r`) through the `by_age` index.
    by_age: String,
    not_pending: String,
    cutoff: String,
    pub(super) limit: u32,
}

impl<'p> OldRows<'p> {
    pub(super) fn new(schema: &'p Schema, group: &'p ConsumerGroup, purge: &Purge) -> Self {
        Self {
            schema,
            group,
            by_age: format!("{} r FORCE INDEX (by_age) WHERE {}", schema.table, is_group(group)),
            not_pending: schema.not_pending(),
            cutoff: format!("{NOW} - INTERVAL {} MICROSECOND", duration_to_micros(purge.older_than)),
            limit: purge.step.get(),
        }
    }

    /// Locks the pending table's rows that the purge can delete, and selects their ids. These are messages that were
    /// discarded before the cutoff, and `leased` rows that expired before it and were never acquired again.
    pub(crate) fn lock_ended(&self) -> String {
        let Self { cutoff, limit, .. } = self;
        let pending = &self.schema.pending;
        let is_group = is_group(self.group);
        format!(
            "SELECT event_id FROM {pending} FORCE INDEX (by_due_time) \
             WHERE {is_group} AND state IN ('discarded', 'leased') AND available_at < {cutoff} \
             LIMIT {limit} FOR UPDATE SKIP LOCKED"
        )
    }

    /// Selects the next old records: their ids, their times in microseconds since 1970, and whether they have no pending
    /// message.
    pub(crate) fn page(&self, after: Option<PurgeCursor>) -> String {
        let Self { not_pending, limit, .. } = self;
        let records = self.in_order(after);
        format!("SELECT {}, {not_pending} FROM {records} LIMIT {limit}", cursor())
    }

    /// Selects the id and time of the first record of a [page](Self::page), and of the last record if the page is full.
    pub(crate) fn ends_of_page(&self, after: Option<PurgeCursor>) -> Vec<String> {
        let records = self.in_order(after);
        let at = |offset: u32| format!("SELECT {} FROM {records} LIMIT 1 OFFSET {offset}", cursor());
        vec![at(0), at(self.limit - 1)]
    }

    /// Returns the clauses that read old records sorted by time and id. InnoDB appends the primary key to every index,
    /// so `by_age` already has this order.
    fn in_order(&self, after: Option<PurgeCursor>) -> String {
        let Self { by_age, cutoff, .. } = self;
        let is_next = after.map_or("TRUE".into(), |last| compare_by_age(">", ">", last));
        format!("{by_age} AND processed_at < {cutoff} AND {is_next} ORDER BY processed_at, event_id")
    }

    /// Selects a row if a record from `first` to `last` has a pending message.
    pub(crate) fn any_to_keep(&self, first: PurgeCursor, last: PurgeCursor) -> String {
        let Self {
            by_age, not_pending, ..
        } = self;
        format!(
            "SELECT 1 FROM {by_age} AND {} AND {} AND NOT ({not_pending}) LIMIT 1",
            compare_by_age(">", ">=", first),
            compare_by_age("<", "<=", last)
        )
    }

    /// Locks the given records and selects their ids, skipping those that are already locked or no longer older than
    /// the cutoff.
    pub(crate) fn lock_records(&self, ids: &[Uuid]) -> Vec<String> {
        let table = &self.schema.table;
        let cutoff = &self.cutoff;
        // Use an IN list instead of a `JSON_TABLE` join, because MySQL rejects `FOR UPDATE` combined with `JSON_TABLE`.
        let statement = |ids| {
            format!(
                "SELECT event_id FROM {table} FORCE INDEX (PRIMARY) WHERE {} AND processed_at < {cutoff} \
                 FOR UPDATE SKIP LOCKED",
                are_messages(self.group, ids)
            )
        };
        ids.chunks(IDS_PER_LOCK).map(statement).collect()
    }

    pub(crate) fn delete_pending(&self, ids: &[Uuid]) -> Vec<String> {
        delete(&self.schema.pending, self.group, ids, "TRUE")
    }

    /// Deletes the given records, except those whose message has become pending since we read them. Without its record,
    /// a redelivery of such a message would be claimed as new.
    pub(crate) fn delete_records(&self, ids: &[Uuid]) -> Vec<String> {
        delete(&self.schema.table, self.group, ids, &self.not_pending)
    }

    /// Like [`delete_records`](Self::delete_records), for every record from `first` to `last`. Sets the lock wait
    /// timeout to 0, so on MariaDB these statements and the rest of the transaction fail immediately on a locked row.
    pub(crate) fn delete_range(&self, first: PurgeCursor, last: PurgeCursor) -> Vec<String> {
        let Self {
            by_age, not_pending, ..
        } = self;
        let table = &self.schema.table;
        // A range scan also locks the record at which it stops. To avoid locking a record outside the page, scan only
        // the interior and delete both ends by id.
        let between = format!(
            "DELETE r FROM {by_age} AND {} AND {} AND {not_pending}",
            compare_by_age(">", ">", first),
            compare_by_age("<", "<", last)
        );
        let end = |record: PurgeCursor| {
            format!(
                "DELETE r FROM {table} r FORCE INDEX (PRIMARY) WHERE {} AND processed_at = {} AND {not_pending}",
                is_message(self.group, Uuid::from_u128(record.position)),
                time(record.time)
            )
        };
        vec![
            "SET innodb_lock_wait_timeout = 0".into(),
            end(first),
            between,
            end(last),
        ]
    }
}

fn cursor() -> String {
    format!("event_id, TIMESTAMPDIFF(MICROSECOND, {EPOCH}, processed_at)")
}

fn compare_by_age(for_time: &str, for_id: &str, record: PurgeCursor) -> String {
    let time = time(record.time);
    let id = literal(record.position.to_be_bytes());
    format!("(processed_at {for_time} {time} OR (processed_at = {time} AND event_id {for_id} {id}))")
}

/// Deletes rows by joining the table to a `JSON_TABLE` of ids. Unlike an `IN` list, the join never reads other rows, so
/// it never blocks on a consumer's lock. The server parses the ids much faster from JSON than from a `UNION`.
fn delete(table: &str, group: &ConsumerGroup, ids: &[Uuid], condition: &str) -> Vec<String> {
    let statement = |ids: &[Uuid]| {
        let ids: Vec<String> = ids.iter().map(|id| format!("\"{}\"", id.simple())).collect();
        format!(
            "DELETE r FROM JSON_TABLE('[{}]', '$[*]' COLUMNS (id CHAR(32) CHARACTER SET ascii PATH '$')) ids \
             STRAIGHT_JOIN {table} r FORCE INDEX (PRIMARY) ON r.event_id = UNHEX(ids.id) AND r.{} WHERE {condition}",
            ids.join(","),
            is_group(group)
        )
    };
    ids.chunks(IDS_PER_DELETE).map(statement).collect()
}
