//! SQL for transactions, and the storage format of [witnesses](super::markers), the marker rows that detect a handler's
//! early commit.
//!
//! A witness is a record in the internal consumer group that has no fingerprint. It has the same timestamp as the
//! records that it lists, so a claim can find it with one lookup in the `by_age` index.

use std::time::Duration;

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Key, duration_to_micros};

use crate::schema::Schema;
use crate::schema::fragments::{EPOCH, NOW, ReadLock, TIME, is_group, is_message, literal, time};

/// The number of leading bytes that a witness's id shares with the id of the transaction that wrote it.
const SHARED_BYTES: usize = 12;

/// Returns the id of a transaction's witness row: a prefix of the transaction's id, followed by the sequence `number`.
pub(crate) fn witness_id(transaction: Uuid, number: usize) -> Uuid {
    let mut id = transaction.into_bytes();
    id[SHARED_BYTES..].copy_from_slice(&(number as u128).to_be_bytes()[SHARED_BYTES..]);
    Uuid::from_bytes(id)
}

/// Returns the `SET` assignments that a transaction needs before it writes witnesses (early-commit marker rows): their
/// timestamp, their id prefix and, on MariaDB, the connection's last GTID.
pub(crate) fn witness_variables(transaction: Uuid) -> String {
    let shared = literal(&transaction.as_bytes()[..SHARED_BYTES]);
    format!(
        "{} = {TIME}, @inbox_witnesses = {shared} /*M! , @inbox_commit = @@last_gtid */",
        Clock::Transaction.time()
    )
}

/// Selects 1 if the connection has certainly committed nothing since [`witness_variables`] saved its last GTID. Only
/// MariaDB with a binary log can tell this cheaply, so other servers always return 0.
pub(crate) const HAS_COMMITTED_NOTHING: &str =
    "SELECT 0 /*M! OR (@@log_bin AND @@sql_log_bin AND @inbox_commit <=> @@last_gtid) */";

/// Returns statements that insert a row and delete it again. This leaves no data behind, but the commit must still be
/// flushed and replicated.
///
/// The row goes in the pending table, because the transaction that is waiting for this write may hold gap locks on the
/// records table.
pub(super) fn barrier_write(Schema { pending, .. }: &Schema, key: &Key) -> Vec<String> {
    let id = literal(key.id().as_uuid());
    let group = literal(key.group().as_str());
    let columns = "event_id, consumer_group, state, attempts, token";
    vec![
        format!("INSERT INTO {pending} ({columns}) VALUES ({id}, {group}, 'dead', 0, 0)"),
        format!("DELETE p FROM {pending} p FORCE INDEX (PRIMARY) WHERE event_id = {id} AND consumer_group = {group}"),
    ]
}

/// The source of a new record's timestamp.
#[derive(Clone, Copy)]
pub(crate) enum Clock {
    Statement,
    /// The time at which the store's transaction began. Its witnesses (early-commit marker rows) use the same
    /// timestamp.
    Transaction,
}

impl Clock {
    pub(crate) const fn time(self) -> &'static str {
        match self {
            Self::Statement => TIME,
            Self::Transaction => "@inbox_time",
        }
    }
}

/// The messages that a witness (early-commit marker row) covers. Stored in the row's `answer` column as the group name,
/// a zero byte, and the message ids.
pub(crate) struct WitnessList {
    pub(crate) group: ConsumerGroup,
    pub(crate) ids: Vec<Uuid>,
}

impl WitnessList {
    pub(crate) fn encode(group: &ConsumerGroup, ids: &[Uuid]) -> Vec<u8> {
        let mut bytes = [group.as_str().as_bytes(), &[0]].concat();
        bytes.extend(ids.iter().flat_map(Uuid::as_bytes));
        bytes
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let end = bytes.iter().position(|byte| *byte == 0)?;
        let (ids, _) = bytes[end + 1..].as_chunks();
        Some(Self {
            group: ConsumerGroup::new(str::from_utf8(&bytes[..end]).ok()?).ok()?,
            ids: ids.iter().copied().map(Uuid::from_bytes).collect(),
        })
    }
}

/// Builds the SQL for witnesses, the marker rows that detect a handler's early commit.
pub(crate) struct WitnessSql {
    schema: Schema,
    /// The `SELECT ... FROM` prefix of witness queries. Returns the id, the time in microseconds since 1970, and then
    /// all columns, because the table may have no `answer` column to name.
    select: String,
    /// A condition that matches witnesses committed by other transactions. It excludes the current transaction's own
    /// witnesses, which are visible here without having been committed.
    is_stored: String,
}

impl WitnessSql {
    pub(crate) fn new(schema: &Schema) -> Self {
        let table = &schema.table;
        Self {
            schema: schema.clone(),
            select: format!("SELECT event_id, TIMESTAMPDIFF(MICROSECOND, {EPOCH}, processed_at), w.* FROM {table} w"),
            is_stored: format!(
                "w.{} AND w.fingerprint IS NULL AND NOT (LEFT(w.event_id, {SHARED_BYTES}) <=> @inbox_witnesses)",
                is_group(&ConsumerGroup::internal())
            ),
        }
    }

    pub(crate) fn insert(&self, id: Uuid, list: Option<&[u8]>) -> String {
        let (column, value) = list.map_or_else(Default::default, |list| (", answer", format!(", {}", literal(list))));
        format!(
            "INSERT INTO {} (event_id, consumer_group, processed_at{column}) VALUES ({}, {}, {}{value})",
            self.schema.table,
            literal(id),
            literal(ConsumerGroup::internal().as_str()),
            Clock::Transaction.time()
        )
    }

    pub(crate) fn delete(&self, id: Uuid) -> String {
        let is_witness = is_message(&ConsumerGroup::internal(), id);
        format!("DELETE FROM {} WHERE {is_witness}", self.schema.table)
    }

    pub(crate) fn find(&self, id: Uuid, lock: ReadLock) -> String {
        let is_witness = is_message(&ConsumerGroup::internal(), id);
        format!("{} WHERE {is_witness} {}", self.select, lock.clause())
    }

    /// Selects the committed witness rows with the given timestamp, in microseconds since 1970.
    pub(crate) fn at(&self, micros: i64) -> String {
        let Self { select, is_stored, .. } = self;
        format!("{select} WHERE {is_stored} AND processed_at = {}", time(micros))
    }

    /// Selects up to `limit` committed witness rows that are at least `age` old, oldest first.
    pub(crate) fn oldest(&self, age: Duration, limit: u32) -> String {
        let Self { select, is_stored, .. } = self;
        let age = duration_to_micros(age);
        format!(
            "{select} WHERE {is_stored} AND processed_at <= {NOW} - INTERVAL {age} MICROSECOND \
             ORDER BY processed_at LIMIT {limit}"
        )
    }

    /// Selects `label` and the id of each of the group's records with the given timestamp, excluding messages stored in
    /// the pending table. A `leased` row does not count, because the broker still owns that message.
    pub(crate) fn not_pending_at(&self, label: usize, group: &ConsumerGroup, micros: i64) -> String {
        format!(
            "SELECT {label}, event_id FROM {} r WHERE {} AND processed_at = {} AND NOT EXISTS ({} AND p.state <> 'leased')",
            self.schema.table,
            is_group(group),
            time(micros),
            self.schema.pending_row()
        )
    }

    /// Deletes the temporary dead letter that a transaction wrote as an early-commit marker for a pending message.
    pub(crate) fn delete_dead_letter(&self, key: &Key, token: i64) -> String {
        let table = &self.schema.pending;
        let is_key = is_message(key.group(), key.id().as_uuid());
        format!("DELETE p FROM {table} p FORCE INDEX (PRIMARY) WHERE {is_key} AND token = {token} AND state = 'dead'")
    }

    /// Returns a condition that is true if a committed witness row has the same timestamp as the record aliased `r`.
    pub(crate) fn exist_for_record(&self) -> String {
        let table = &self.schema.table;
        let is_stored = &self.is_stored;
        format!("EXISTS (SELECT 1 FROM {table} w WHERE {is_stored} AND w.processed_at = r.processed_at)")
    }
}
