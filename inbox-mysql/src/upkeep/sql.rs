//! Statements that find and delete old rows.

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Purge, PurgeCursor, duration_to_micros};

use super::fragments::{EPOCH, NOW, are_messages, is_group, is_message, literal, time};
use super::schema::Schema;

const IDS_PER_DELETE: usize = 1_000;

/// MariaDB turns a list of 1,000 values into a subquery, and may then read other rows.
const IDS_PER_LOCK: usize = 500;

pub(crate) struct Old {
    table: String,
    pending: String,
    /// Whether the record `r` has no pending message. For `NOT EXISTS`, the server may read all of them.
    is_free: String,
}

impl Old {
    pub(super) fn new(Schema { table, pending, .. }: &Schema) -> Self {
        Self {
            table: table.clone(),
            pending: pending.clone(),
            is_free: format!(
                "(SELECT 1 FROM {pending} p FORCE INDEX (PRIMARY) \
                  WHERE p.event_id = r.event_id AND p.consumer_group = r.consumer_group) IS NULL"
            ),
        }
    }

    /// Selects the ages in microseconds of the oldest record without a pending message, and of the newest record.
    pub(crate) fn ages(&self, group: &ConsumerGroup) -> String {
        let (table, is_free, is_group) = (&self.table, &self.is_free, is_group(group));
        let age = format!(
            "SELECT TIMESTAMPDIFF(MICROSECOND, processed_at, {NOW}) FROM {table} r \
             WHERE {is_group} AND processed_at IS NOT NULL"
        );
        format!(
            "SELECT ({age} AND {is_free} ORDER BY processed_at LIMIT 1), ({age} ORDER BY processed_at DESC LIMIT 1)"
        )
    }

    /// Selects a row if the group has a record without a pending message.
    pub(crate) fn any_processed(&self, group: &ConsumerGroup) -> String {
        let (table, is_free, is_group) = (&self.table, &self.is_free, is_group(group));
        format!("SELECT 1 FROM {table} r WHERE {is_group} AND {is_free} ORDER BY processed_at LIMIT 1")
    }

    /// Locks discarded messages, and leases of messages that were never redelivered.
    pub(crate) fn lock_ended(&self, group: &ConsumerGroup, purge: &Purge) -> String {
        let (pending, is_group, cutoff, limit) = (&self.pending, is_group(group), cutoff(purge), purge.step);
        format!(
            "SELECT event_id FROM {pending} FORCE INDEX (by_due_time) \
             WHERE {is_group} AND state IN ('discarded', 'leased') AND available_at < {cutoff} \
             LIMIT {limit} FOR UPDATE SKIP LOCKED"
        )
    }

    /// Selects the next old records: their ids, their times in microseconds since 1970, and whether they have no pending
    /// message.
    pub(crate) fn page(&self, group: &ConsumerGroup, purge: &Purge, after: Option<PurgeCursor>) -> String {
        let (is_free, records, limit) = (&self.is_free, self.in_order(group, purge, after), purge.step);
        format!("SELECT {}, {is_free} FROM {records} LIMIT {limit}", cursor())
    }

    /// Selects the id and the time of the first record of a [page](Self::page), and those of the last if it is full.
    pub(crate) fn ends_of_page(&self, group: &ConsumerGroup, purge: &Purge, after: Option<PurgeCursor>) -> Vec<String> {
        let records = self.in_order(group, purge, after);
        let at = |offset: u32| format!("SELECT {} FROM {records} LIMIT 1 OFFSET {offset}", cursor());
        vec![at(0), at(purge.step.get() - 1)]
    }

    /// Every index ends with the primary key, so `by_age` has this order.
    fn in_order(&self, group: &ConsumerGroup, purge: &Purge, after: Option<PurgeCursor>) -> String {
        let (table, is_group, cutoff) = (&self.table, is_group(group), cutoff(purge));
        let is_next = after.map_or("TRUE".into(), is_after);
        format!(
            "{table} r FORCE INDEX (by_age) WHERE {is_group} AND processed_at < {cutoff} AND {is_next} \
             ORDER BY processed_at, event_id"
        )
    }

    /// Selects a row if a record from `first` to `last` has a pending message.
    pub(crate) fn any_to_keep(&self, group: &ConsumerGroup, first: PurgeCursor, last: PurgeCursor) -> String {
        let (table, is_free, is_group) = (&self.table, &self.is_free, is_group(group));
        format!(
            "SELECT 1 FROM {table} r FORCE INDEX (by_age) WHERE {is_group} AND {} AND {} AND NOT ({is_free}) LIMIT 1",
            compare_by_age(">", ">=", first),
            compare_by_age("<", "<=", last)
        )
    }

    /// Locks those of the records that are still old, and that nobody else has locked. Selects their ids.
    pub(crate) fn lock_records(&self, group: &ConsumerGroup, purge: &Purge, ids: &[Uuid]) -> Vec<String> {
        let (table, cutoff) = (&self.table, cutoff(purge));
        // No join as in `delete`, because MySQL refuses `FOR UPDATE` beside `JSON_TABLE`.
        let statement = |ids| {
            format!(
                "SELECT event_id FROM {table} FORCE INDEX (PRIMARY) WHERE {} AND processed_at < {cutoff} \
                 FOR UPDATE SKIP LOCKED",
                are_messages(group, ids)
            )
        };
        ids.chunks(IDS_PER_LOCK).map(statement).collect()
    }

    pub(crate) fn delete_pending(&self, group: &ConsumerGroup, ids: &[Uuid]) -> Vec<String> {
        delete(&self.pending, group, ids, "TRUE")
    }

    /// Keeps a record if its message has just become pending: a redelivery would then be new.
    pub(crate) fn delete_records(&self, group: &ConsumerGroup, ids: &[Uuid]) -> Vec<String> {
        delete(&self.table, group, ids, &self.is_free)
    }

    /// Like [`delete_records`](Self::delete_records), for all from `first` to `last`. On MariaDB, these statements fail at
    /// once if they meet a lock, and so does the rest of the transaction.
    pub(crate) fn delete_range(&self, group: &ConsumerGroup, first: PurgeCursor, last: PurgeCursor) -> Vec<String> {
        let (table, is_free, is_group) = (&self.table, &self.is_free, is_group(group));
        // A scan also locks the record at which it stops. So the ends are deleted by their ids.
        let between = format!(
            "DELETE r FROM {table} r FORCE INDEX (by_age) WHERE {is_group} AND {} AND {} AND {is_free}",
            is_after(first),
            is_before(last)
        );
        let end = |record: PurgeCursor| {
            format!(
                "DELETE r FROM {table} r FORCE INDEX (PRIMARY) WHERE {} AND processed_at = {} AND {is_free}",
                is_message(group, Uuid::from_u128(record.position)),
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

fn is_after(record: PurgeCursor) -> String {
    compare_by_age(">", ">", record)
}

fn is_before(record: PurgeCursor) -> String {
    compare_by_age("<", "<", record)
}

fn compare_by_age(for_time: &str, for_id: &str, record: PurgeCursor) -> String {
    let (time, id) = (time(record.time), literal(record.position.to_be_bytes()));
    format!("(processed_at {for_time} {time} OR (processed_at = {time} AND event_id {for_id} {id}))")
}

fn cutoff(purge: &Purge) -> String {
    format!("{NOW} - INTERVAL {} MICROSECOND", duration_to_micros(purge.older_than))
}

/// Unlike a list after `IN`, a join never reads other rows, and so never waits for a consumer. The server reads the ids from
/// JSON much faster than from a union.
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
