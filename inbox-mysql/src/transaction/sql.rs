//! Statements of transactions, and the format of their [witnesses](super::markers).
//!
//! A witness is a record in the internal group, without a fingerprint. It has the same time as the records that it
//! lists, so a claim finds it with one look into the index `by_age`.

use std::time::Duration;

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Key, duration_to_micros};

use crate::schema::Schema;
use crate::schema::fragments::{EPOCH, NOW, ReadLock, TIME, is_group, is_message, literal, time};

/// The ids of a transaction's witnesses begin with this many bytes of the transaction's id.
const SHARED_BYTES: usize = 12;

/// Returns the id of a transaction's witness with this number.
pub(crate) fn witness_id(transaction: Uuid, number: usize) -> Uuid {
    let mut id = transaction.into_bytes();
    id[SHARED_BYTES..].copy_from_slice(&(number as u128).to_be_bytes()[SHARED_BYTES..]);
    Uuid::from_bytes(id)
}

/// Returns the assignments that a transaction needs before it writes witnesses.
pub(crate) fn witness_variables(transaction: Uuid) -> String {
    let shared = literal(&transaction.as_bytes()[..SHARED_BYTES]);
    format!(
        "{} = {TIME}, @inbox_witnesses = {shared} /*M! , @inbox_commit = @@last_gtid */",
        Clock::Transaction.time()
    )
}

/// Selects whether it is certain that the connection has committed nothing since [`witness_variables`]. Only MariaDB tells
/// that cheaply, and only by its binary log.
pub(crate) const HAS_COMMITTED_NOTHING: &str =
    "SELECT 0 /*M! OR (@@log_bin AND @@sql_log_bin AND @inbox_commit <=> @@last_gtid) */";

/// Inserts a row and deletes it again. This leaves nothing, but reaches the server's logs.
///
/// The row is no record, because the transaction that waits for this one may have locked gaps between the records.
pub(super) fn barrier_write(Schema { pending, .. }: &Schema, key: &Key) -> Vec<String> {
    let id = literal(key.id().as_uuid());
    let group = literal(key.group().as_str());
    let columns = "event_id, consumer_group, state, attempts, token";
    vec![
        format!("INSERT INTO {pending} ({columns}) VALUES ({id}, {group}, 'dead', 0, 0)"),
        format!("DELETE p FROM {pending} p FORCE INDEX (PRIMARY) WHERE event_id = {id} AND consumer_group = {group}"),
    ]
}

/// Where a new record gets its time from.
#[derive(Clone, Copy)]
pub(crate) enum Clock {
    Statement,
    /// The beginning of the store's transaction, which its witnesses have, too.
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

/// The messages of a witness. Its column `answer` has the group, a zero byte, and the ids.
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

pub(crate) struct WitnessSql {
    schema: Schema,
    /// Selects the id, the time in microseconds since 1970, and `answer` if the table has this column.
    select: String,
    /// A transaction also sees its own witnesses, which say nothing.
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

    /// Selects the stored witnesses with this time, in microseconds since 1970.
    pub(crate) fn at(&self, micros: i64) -> String {
        let Self { select, is_stored, .. } = self;
        format!("{select} WHERE {is_stored} AND processed_at = {}", time(micros))
    }

    /// Selects the oldest stored witnesses that have at least this age.
    pub(crate) fn oldest(&self, age: Duration, limit: u32) -> String {
        let Self { select, is_stored, .. } = self;
        let age = duration_to_micros(age);
        format!(
            "{select} WHERE {is_stored} AND processed_at <= {NOW} - INTERVAL {age} MICROSECOND \
             ORDER BY processed_at LIMIT {limit}"
        )
    }

    /// Selects `label` and the id of each record that has this time, unless the store has taken its message over.
    pub(crate) fn not_pending_at(&self, label: usize, group: &ConsumerGroup, micros: i64) -> String {
        format!(
            "SELECT {label}, event_id FROM {} r WHERE {} AND processed_at = {} AND NOT EXISTS ({} AND p.state <> 'leased')",
            self.schema.table,
            is_group(group),
            time(micros),
            self.schema.pending_row()
        )
    }

    /// Deletes the dead letter that a transaction has left in place of a settled message.
    pub(crate) fn delete_dead_letter(&self, key: &Key, token: i64) -> String {
        let table = &self.schema.pending;
        let is_key = is_message(key.group(), key.id().as_uuid());
        format!("DELETE p FROM {table} p FORCE INDEX (PRIMARY) WHERE {is_key} AND token = {token} AND state = 'dead'")
    }

    /// An expression that says whether a stored witness has the time of the record `r`.
    pub(crate) fn exist_for_record(&self) -> String {
        let table = &self.schema.table;
        let is_stored = &self.is_stored;
        format!("EXISTS (SELECT 1 FROM {table} w WHERE {is_stored} AND w.processed_at = r.processed_at)")
    }
}
