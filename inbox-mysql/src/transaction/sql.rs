//! SQL for transactions, and the storage format of [witnesses](super::markers).
//!
//! A witness is a row that lists the messages that a transaction claimed. The store deletes it before committing, so it
//! persists only if a handler sends its own `COMMIT`.
//!
//! Witnesses are stored in the records table, under the library's internal consumer group and with a NULL `fingerprint`
//! column. A witness has the same timestamp as the records that it lists, so a claim can find it with one lookup in the
//! `by_age` index.

use std::time::Duration;

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Key, duration_to_micros};

use crate::schema::Schema;
use crate::schema::fragments::{EPOCH, NOW, ReadLock, TIME, is_group, is_message, literal, time};

/// How many leading bytes of a transaction's id are copied into the ids of its witnesses (the marker rows that detect a
/// handler's own `COMMIT`). Queries use this prefix to recognize the transaction's own witnesses.
const SHARED_BYTES: usize = 12;

/// Returns the id for a witness, a marker row that detects a handler's own `COMMIT`. The id is a prefix of the
/// transaction's id, followed by `number`, which counts the transaction's witnesses.
pub(crate) fn witness_id(transaction: Uuid, number: usize) -> Uuid {
    let mut id = transaction.into_bytes();
    id[SHARED_BYTES..].copy_from_slice(&(number as u128).to_be_bytes()[SHARED_BYTES..]);
    Uuid::from_bytes(id)
}

/// Returns the `SET` assignments for the session variables that help to detect a handler's own `COMMIT`:
///
/// - `@inbox_time`: the timestamp shared by the transaction's claims and marker rows.
/// - `@inbox_witnesses`: the id prefix of the transaction's marker rows.
/// - `@inbox_commit` (MariaDB only): the GTID of the connection's last commit, which changes if a handler commits.
pub(crate) fn witness_variables(transaction: Uuid) -> String {
    let shared = literal(&transaction.as_bytes()[..SHARED_BYTES]);
    format!(
        "{} = {TIME}, @inbox_witnesses = {shared} /*M! , @inbox_commit = @@last_gtid */",
        Clock::Transaction.time()
    )
}

/// Selects 1 if the connection has certainly committed nothing since the transaction began. It compares the GTID of the
/// connection's last commit with the one that [`witness_variables`] saved then. Only MariaDB with a binary log can tell
/// this cheaply, so other servers always return 0.
pub(crate) const HAS_COMMITTED_NOTHING: &str =
    "SELECT 0 /*M! OR (@@log_bin AND @@sql_log_bin AND @inbox_commit <=> @@last_gtid) */";

/// Returns statements that insert a row and delete it again. This leaves no data behind, but the commit is still
/// flushed and replicated. Once it succeeds, all earlier commits are durable too.
///
/// A claim waits for this write, which runs on another connection. The row goes in the pending table, because that
/// claim's own gap locks could block an insert into the records table.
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
    /// The time at which the store's transaction began. The marker rows that detect a handler's own `COMMIT` get this
    /// timestamp too, which is how we later find a record's marker.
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

/// The messages that a transaction claimed, as listed in its witness (the marker row that persists if a handler sends
/// its own `COMMIT`).
///
/// The row's `answer` column holds the list: the group name, a zero byte, and the message ids.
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

/// Builds the SQL for witnesses. A witness is a row that lists a transaction's claimed messages, and persists only if a
/// handler sends its own `COMMIT`.
pub(crate) struct WitnessSql {
    schema: Schema,
    /// The `SELECT ... FROM` prefix of the queries. It selects the row's id, its time in microseconds since 1970, and
    /// `*`. We need the `answer` column, but naming it would fail on a table that lacks it.
    select: String,
    /// A condition that matches committed witnesses, the marker rows left behind by a handler's own `COMMIT`. It
    /// excludes the current transaction's witnesses, which this connection sees although they are uncommitted.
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

    /// Selects the witnesses (marker rows left behind by a handler's own `COMMIT`) whose timestamp is `micros`
    /// microseconds after 1970.
    pub(crate) fn at(&self, micros: i64) -> String {
        let Self { select, is_stored, .. } = self;
        format!("{select} WHERE {is_stored} AND processed_at = {}", time(micros))
    }

    /// Like [`at`](Self::at), but as a locking read, which takes a gap lock and skips uncommitted witnesses.
    pub(crate) fn lock_at(&self, micros: i64) -> String {
        let Self { select, is_stored, .. } = self;
        format!(
            "{select} FORCE INDEX (by_age) WHERE {is_stored} AND processed_at = {} \
             /*M! LOCK IN SHARE MODE */ /*!80000 FOR SHARE */ SKIP LOCKED",
            time(micros)
        )
    }

    /// Selects up to `limit` witnesses (marker rows left behind by a handler's own `COMMIT`) that are at least `age`
    /// old, oldest first.
    pub(crate) fn oldest(&self, age: Duration, limit: u32) -> String {
        let Self { select, is_stored, .. } = self;
        let age = duration_to_micros(age);
        format!(
            "{select} WHERE {is_stored} AND processed_at <= {NOW} - INTERVAL {age} MICROSECOND \
             ORDER BY processed_at LIMIT {limit}"
        )
    }

    /// Selects the ids of the group's records that have the timestamp `micros` and whose messages are not stored in the
    /// pending table. A `leased` row there does not count: it holds only a lease, and the message is still in the
    /// broker.
    ///
    /// Each row starts with `label`, so that the caller can tell the results of several such queries apart.
    pub(crate) fn not_pending_at(&self, label: usize, group: &ConsumerGroup, micros: i64) -> String {
        format!(
            "SELECT {label}, event_id FROM {} r WHERE {} AND processed_at = {} AND NOT EXISTS ({} AND p.state <> 'leased')",
            self.schema.table,
            is_group(group),
            time(micros),
            self.schema.pending_row()
        )
    }

    /// Deletes the row of a pending message that was processed. The row was set to `dead` before the handler ran, so
    /// that a handler's own `COMMIT` would leave the message as a dead letter.
    pub(crate) fn delete_dead_letter(&self, key: &Key, token: i64) -> String {
        let table = &self.schema.pending;
        let is_key = is_message(key.group(), key.id().as_uuid());
        format!("DELETE p FROM {table} p FORCE INDEX (PRIMARY) WHERE {is_key} AND token = {token} AND state = 'dead'")
    }

    /// Returns a condition that is true if the record aliased `r` may have been stored by a handler's own `COMMIT`.
    /// Such a commit leaves behind a marker row (alias `w`) with the same timestamp as the record.
    pub(crate) fn exist_for_record(&self) -> String {
        let table = &self.schema.table;
        let is_stored = &self.is_stored;
        format!("EXISTS (SELECT 1 FROM {table} w WHERE {is_stored} AND w.processed_at = r.processed_at)")
    }
}
