//! Statements for records.

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Delivery, Key};
use sqlx::{MySql, QueryBuilder, SqlStr};

use super::fragments::{
    BYTES, EPOCH, IS_KEY, MySqlQuery, NOW, TIME, are_messages, is_group, is_message, literal, query, shared, time,
};
use super::witnesses::Witnesses;

/// The id of the server if it can have replicas, and otherwise NULL.
const PRIMARY: &str = "CAST(IF(@@log_bin, @@server_id, NULL) AS SIGNED)";

/// Where a new record gets its time from.
#[derive(Clone, Copy)]
pub(crate) enum Clock {
    Statement,
    /// The beginning of the store's transaction, which its [witnesses](super::witnesses) have, too.
    Transaction,
}

impl Clock {
    pub(super) const fn time(self) -> &'static str {
        match self {
            Self::Statement => TIME,
            Self::Transaction => "@inbox_time",
        }
    }
}

/// The lock with which a record is read. With a lock, the statement sees what is committed now, and not a snapshot that
/// the transaction took earlier.
#[derive(Clone, Copy)]
pub(crate) enum ReadLock {
    None,
    Shared,
    Exclusive,
}

impl ReadLock {
    pub(super) const fn clause(self) -> &'static str {
        match self {
            Self::None => "",
            Self::Shared => "LOCK IN SHARE MODE",
            Self::Exclusive => "FOR UPDATE",
        }
    }
}

pub(crate) struct Records {
    pub(crate) witnesses: Witnesses,
    table: String,
    into: String,
    /// Selects the pending message of the record `r`.
    its_row: String,
    claim: SqlStr,
    pub(crate) write_answer: SqlStr,
    pub(crate) find_answer: SqlStr,
    /// Counts the records that a purge would delete.
    pub(crate) count_old: SqlStr,
    pub(crate) groups: SqlStr,
    /// Counts the newest records by their age in minutes.
    pub(crate) count: SqlStr,
    pub(crate) oldest: SqlStr,
}

impl Records {
    pub(super) fn new(table: &str, pending: &str) -> Self {
        let into = format!("INTO {table} (event_id, consumer_group, fingerprint, processed_at)");
        let its_row =
            format!("SELECT 1 FROM {pending} p WHERE p.event_id = r.event_id AND p.consumer_group = r.consumer_group");
        let is_old = format!("r.consumer_group = ? AND r.processed_at < {NOW} - INTERVAL ? MICROSECOND");
        Self {
            witnesses: Witnesses::new(table),
            claim: shared(format!("INSERT {into} VALUES (?, ?, ?, {TIME})")),
            write_answer: shared(format!("UPDATE {table} SET answer = {BYTES} WHERE {IS_KEY}")),
            find_answer: shared(format!("SELECT answer, {PRIMARY} FROM {table} WHERE {IS_KEY}")),
            count_old: shared(format!(
                "SELECT COUNT(*) FROM {table} r WHERE {is_old} AND NOT EXISTS ( \
                     {its_row} AND (p.state <> 'discarded' OR p.available_at >= {NOW} - INTERVAL ? MICROSECOND))"
            )),
            groups: shared(format!(
                "SELECT DISTINCT consumer_group FROM {table} \
                 UNION SELECT DISTINCT consumer_group FROM {pending} ORDER BY 1"
            )),
            count: shared(format!(
                "SELECT age, COUNT(*) FROM ( \
                     SELECT TIMESTAMPDIFF(MINUTE, processed_at, {NOW}) AS age FROM {table} \
                     WHERE consumer_group = ? ORDER BY processed_at DESC LIMIT ? \
                 ) newest GROUP BY age ORDER BY age"
            )),
            oldest: shared(format!(
                "SELECT TIMESTAMPDIFF(MICROSECOND, {EPOCH}, MIN(processed_at)) FROM {table} WHERE consumer_group = ?"
            )),
            its_row,
            table: table.to_owned(),
            into,
        }
    }

    pub(crate) fn claim(&self, group: &ConsumerGroup, delivery: Delivery) -> MySqlQuery {
        query(&self.claim)
            .bind(delivery.id().as_uuid())
            .bind(group.as_str().as_bytes())
            .bind(fingerprint(delivery))
    }

    pub(crate) fn claim_all(&self, group: &ConsumerGroup, batch: &[Delivery], clock: Clock) -> QueryBuilder<MySql> {
        let group = literal(group.as_str());
        let has_fingerprints = batch.iter().any(|delivery| delivery.fingerprint().is_some());
        let mut insert = QueryBuilder::new(format!("INSERT {} ", self.into));
        insert.push_values(batch, |mut row, delivery| {
            row.push_bind(delivery.id().as_uuid()).push(&group);
            if has_fingerprints {
                row.push_bind(fingerprint(*delivery));
            } else {
                row.push("NULL");
            }
            row.push(clock.time());
        });
        insert
    }

    /// Like [`claim_all`](Self::claim_all), but with the values in the statement.
    pub(crate) fn claim_all_in_script(&self, group: &ConsumerGroup, batch: &[Delivery], clock: Clock) -> String {
        format!("INSERT {} VALUES {}", self.into, rows(group, batch, clock))
    }

    /// A claim that can share its round trip with other statements.
    pub(crate) fn claim_in_script(&self, group: &ConsumerGroup, delivery: Delivery, clock: Clock) -> String {
        format!("INSERT {} VALUES ({})", self.into, values(group, delivery, clock))
    }

    /// Two statements, of which the second claims the message unless the query `obstacle` finds a row. As a part of the
    /// `INSERT`, that query would take locks.
    pub(crate) fn claim_unless(&self, obstacle: &str, group: &ConsumerGroup, delivery: Delivery) -> String {
        format!(
            "SELECT EXISTS ({obstacle}) INTO @inbox_found; INSERT {} SELECT {} FROM DUAL WHERE @inbox_found = 0",
            self.into,
            values(group, delivery, Clock::Statement)
        )
    }

    /// Claims after which the server continues with the next statement, even if a message is a duplicate.
    pub(crate) fn claim_or_ignore(&self, group: &ConsumerGroup, batch: &[Delivery], clock: Clock) -> String {
        format!("INSERT IGNORE {} VALUES {}", self.into, rows(group, batch, clock))
    }

    /// Selects records, and whether a witness has their time. The lock is only for the records.
    pub(crate) fn find(&self, group: &ConsumerGroup, ids: &[Uuid], lock: ReadLock) -> String {
        let (index, condition) = match ids {
            [id] => ("", is_message(group, *id)),
            _ => ("FORCE INDEX (PRIMARY)", are_messages(group, ids)),
        };
        format!(
            "SELECT event_id, TIMESTAMPDIFF(MICROSECOND, {EPOCH}, processed_at), fingerprint, {PRIMARY}, {} \
             FROM {} r {index} WHERE {condition} {}",
            self.witnesses.exist_for_record(),
            self.table,
            lock.clause()
        )
    }

    /// Selects `label` and the id of each record that has this time, unless the store has taken its message over.
    pub(crate) fn not_pending_at(&self, label: usize, group: &ConsumerGroup, micros: i64) -> String {
        format!(
            "SELECT {label}, event_id FROM {} r WHERE {} AND processed_at = {} AND NOT EXISTS ({} AND p.state <> 'leased')",
            self.table,
            is_group(group),
            time(micros),
            self.its_row
        )
    }

    /// Changes the time of a record if it is as expected, and selects it. All are in microseconds since 1970.
    pub(crate) fn redate(&self, key: &Key, expected: i64, new: i64) -> [String; 2] {
        let (table, is_key) = (&self.table, is_message(key.group(), key.id().as_uuid()));
        let [expected, new] = [expected, new].map(time);
        [
            format!(
                "UPDATE {table} FORCE INDEX (PRIMARY) SET processed_at = {new} WHERE {is_key} AND processed_at = {expected}"
            ),
            format!("SELECT TIMESTAMPDIFF(MICROSECOND, {EPOCH}, processed_at) FROM {table} WHERE {is_key}"),
        ]
    }

    /// Sets the time of a record to the current time.
    pub(crate) fn set_time(&self, group: &ConsumerGroup, id: Uuid) -> String {
        format!(
            "UPDATE {} FORCE INDEX (PRIMARY) SET processed_at = {TIME} WHERE {}",
            self.table,
            is_message(group, id)
        )
    }

    /// Gives a record another time than its witness has.
    pub(crate) fn advance_time(&self, group: &ConsumerGroup, id: Uuid) -> String {
        format!(
            "UPDATE {} FORCE INDEX (PRIMARY) SET processed_at = processed_at + INTERVAL 1000 MICROSECOND WHERE {}",
            self.table,
            is_message(group, id)
        )
    }

    /// Deletes a record, unless its message is pending: a redelivery would then be new.
    pub(crate) fn delete(&self, group: &ConsumerGroup, id: Uuid) -> String {
        format!(
            "DELETE r FROM {} r FORCE INDEX (PRIMARY) WHERE {} AND NOT EXISTS ({})",
            self.table,
            is_message(group, id),
            self.its_row
        )
    }

    /// Selects a plan whose column `rows` estimates the number of a group's records.
    pub(crate) fn estimate(&self, group: &ConsumerGroup) -> String {
        format!(
            "EXPLAIN FORMAT=TRADITIONAL SELECT 1 FROM {} WHERE {}",
            self.table,
            is_group(group)
        )
    }
}

fn rows(group: &ConsumerGroup, batch: &[Delivery], clock: Clock) -> String {
    let row = |delivery: &Delivery| format!("({})", values(group, *delivery, clock));
    batch.iter().map(row).collect::<Vec<_>>().join(", ")
}

fn values(group: &ConsumerGroup, delivery: Delivery, clock: Clock) -> String {
    let id = literal(delivery.id().as_uuid());
    let fingerprint = fingerprint(delivery).map_or("NULL".into(), literal);
    format!("{id}, {}, {fingerprint}, {}", literal(group.as_str()), clock.time())
}

fn fingerprint(delivery: Delivery) -> Option<[u8; 16]> {
    delivery.fingerprint().map(Into::into)
}
