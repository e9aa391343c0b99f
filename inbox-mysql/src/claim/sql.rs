//! SQL for the records table.

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Delivery, Key};
use sqlx::{MySql, QueryBuilder, SqlStr};

use crate::schema::Schema;
use crate::schema::fragments::{
    BYTES, EPOCH, IS_KEY, MySqlQuery, ReadLock, TIME, are_messages, is_message, literal, query, shared,
};
use crate::transaction::{Clock, WitnessSql};

const SERVER_ID: &str = "CAST(@@server_id AS SIGNED)";

pub(crate) struct RecordSql {
    pub(crate) witnesses: WitnessSql,
    table: String,
    into: String,
    /// A correlated subquery that selects the pending message for the record aliased `r`.
    pending_row: String,
    claim: SqlStr,
    pub(crate) write_answer: SqlStr,
    pub(crate) find_answer: SqlStr,
}

impl RecordSql {
    pub(crate) fn new(schema: &Schema) -> Self {
        let table = &schema.table;
        let into = format!("INTO {table} (event_id, consumer_group, fingerprint, processed_at)");

        Self {
            witnesses: WitnessSql::new(schema),
            claim: shared(format!("INSERT {into} VALUES (?, ?, ?, {TIME})")),
            write_answer: shared(format!("UPDATE {table} SET answer = {BYTES} WHERE {IS_KEY}")),
            find_answer: shared(format!("SELECT answer, {SERVER_ID} FROM {table} WHERE {IS_KEY}")),
            pending_row: schema.pending_row(),
            table: table.clone(),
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

    /// Like [`claim_all`](Self::claim_all), but inlines the values so that the statement can share a request with
    /// others.
    pub(crate) fn claim_in_script(&self, group: &ConsumerGroup, batch: &[Delivery], clock: Clock) -> String {
        format!("INSERT {} VALUES {}", self.into, rows(group, batch, clock))
    }

    /// Returns two statements that claim the message unless the SQL condition `obstacle` is true. `obstacle` is
    /// evaluated in its own statement, because it may be unsafe for statement-based replication.
    pub(crate) fn claim_unless(&self, obstacle: &str, group: &ConsumerGroup, delivery: Delivery) -> String {
        format!(
            "SET @inbox_found = {obstacle}; INSERT {} SELECT {} FROM DUAL WHERE @inbox_found = 0",
            self.into,
            values(group, delivery, Clock::Statement)
        )
    }

    /// Claims messages with `INSERT IGNORE`, so that a duplicate does not abort the remaining statements of the
    /// request.
    pub(crate) fn claim_or_ignore(&self, group: &ConsumerGroup, batch: &[Delivery], clock: Clock) -> String {
        format!("INSERT IGNORE {} VALUES {}", self.into, rows(group, batch, clock))
    }

    /// The index of the last column in the results of [`find`](Self::find) and [`lock`](Self::lock).
    pub(super) const EXTRA_COLUMN: usize = 4;

    /// Selects the records for `ids`. `lock` applies to the records only, so this always fixes the snapshot.
    ///
    /// When a handler commits the store's transaction itself, it leaves behind a marker row (a *witness*) with the same
    /// timestamp as that transaction's records. The last column tells whether such a row exists for the record.
    pub(crate) fn find(&self, group: &ConsumerGroup, ids: &[Uuid], lock: ReadLock) -> String {
        self.select(group, ids, &self.witnesses.exist_for_record(), lock)
    }

    /// Selects an existing record with a shared lock, without fixing the snapshot. The last column is the connection's
    /// current database.
    pub(super) fn lock(&self, group: &ConsumerGroup, id: Uuid) -> String {
        self.select(group, &[id], "DATABASE()", ReadLock::Shared)
    }

    fn select(&self, group: &ConsumerGroup, ids: &[Uuid], extra_column: &str, lock: ReadLock) -> String {
        let (index, condition) = match ids {
            [id] => ("", is_message(group, *id)),
            _ => ("FORCE INDEX (PRIMARY)", are_messages(group, ids)),
        };
        format!(
            "SELECT event_id, TIMESTAMPDIFF(MICROSECOND, {EPOCH}, processed_at), fingerprint, {SERVER_ID}, \
             {extra_column} FROM {} r {index} WHERE {condition} {}",
            self.table,
            lock.clause()
        )
    }

    pub(crate) fn write_outcome(&self, key: &Key, outcome: &[u8]) -> String {
        format!(
            "UPDATE {} FORCE INDEX (PRIMARY) SET answer = {} WHERE {}",
            self.table,
            literal(outcome),
            is_message(key.group(), key.id().as_uuid())
        )
    }

    /// Sets the time of a record to the current time.
    pub(crate) fn set_time(&self, group: &ConsumerGroup, id: Uuid) -> String {
        format!(
            "UPDATE {} FORCE INDEX (PRIMARY) SET processed_at = {TIME} WHERE {}",
            self.table,
            is_message(group, id)
        )
    }

    /// Advances a record's timestamp by one millisecond, so that its message stops counting as unfinished.
    ///
    /// When a handler commits the store's transaction itself, it leaves behind a marker row. The messages listed in
    /// that row count as unfinished only while their records have the same timestamp as the row.
    pub(crate) fn advance_time(&self, group: &ConsumerGroup, id: Uuid) -> String {
        format!(
            "UPDATE {} FORCE INDEX (PRIMARY) SET processed_at = processed_at + INTERVAL 1000 MICROSECOND WHERE {}",
            self.table,
            is_message(group, id)
        )
    }

    /// Deletes a record unless its message is pending. Without the record, a redelivery of the pending message would be
    /// claimed as new.
    pub(crate) fn delete(&self, group: &ConsumerGroup, id: Uuid) -> String {
        format!(
            "DELETE r FROM {} r FORCE INDEX (PRIMARY) WHERE {} AND NOT EXISTS ({})",
            self.table,
            is_message(group, id),
            self.pending_row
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
