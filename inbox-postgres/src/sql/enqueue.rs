//! Statements that claim and park a new message at once.

use std::sync::OnceLock;

use super::fragments::queue;
use super::names::{Names, regclass};
use super::pending::REPLACE_UNLESS_LEASED;
use crate::identity::IDENTITY;

pub(crate) struct EnqueueSql {
    /// Returns the names of both tables with their schemas, or no row if one is missing.
    pub(crate) locate: String,
    /// Returns the number of columns `fingerprint`, or no row if the table is missing. That of nats-outbox has none.
    pub(crate) count_fingerprints: String,
    /// The result of that statement.
    pub(crate) has_fingerprints: OnceLock<bool>,
    pub(crate) plain: Enqueues,
    pub(crate) with_fingerprint: Enqueues,
}

/// These return the transaction's identity, and the numbers of new records and of new pending messages. `$10` is the
/// fingerprint, where the nil UUID means none.
pub(crate) struct Enqueues {
    pub(crate) without_key: String,
    /// Also takes the ordering key, and also returns the size of the table.
    pub(crate) with_key: String,
}

impl EnqueueSql {
    pub(super) fn new(names: &Names) -> Self {
        let (records, relation) = (regclass(&names.table), regclass(&names.pending));
        Self {
            locate: format!(
                "SELECT format('%s.%I', r.relnamespace::regnamespace, r.relname),
                        format('%s.%I', p.relnamespace::regnamespace, p.relname)
                 FROM pg_class r, pg_class p WHERE r.oid = {records} AND p.oid = {relation}"
            ),
            count_fingerprints: format!(
                "SELECT count(*) FILTER (WHERE attname = 'fingerprint') FROM pg_attribute WHERE attrelid = {records}
                 HAVING count(*) > 0"
            ),
            has_fingerprints: OnceLock::new(),
            plain: Enqueues::new(names, ") SELECT $1, $2 WHERE $10::uuid IS NOT NULL"),
            with_fingerprint: Enqueues::new(
                names,
                ", fingerprint) VALUES ($1, $2, nullif($10, '00000000-0000-0000-0000-000000000000'::uuid))",
            ),
        }
    }
}

impl Enqueues {
    /// `record` completes the list of the record's columns, and has its values.
    fn new(Names { table, pending, .. }: &Names, record: &str) -> Self {
        let enqueue = |key: &str, is_behind: &str| {
            format!(
                "WITH claimed AS (
                     INSERT INTO {table} (consumer_group, event_id{record}
                     ON CONFLICT (event_id, consumer_group) DO NOTHING RETURNING 1
                 ), parked AS (
                     INSERT INTO {pending} AS p (consumer_group, event_id, state, attempts, token, message_id, subject,
                         origin, headers, payload, available_at, published_at, ordering_key, is_behind)
                     SELECT $1, $2, 'waiting', 0, 0, $3, $4, $5, $6, $7,
                         clock_timestamp() + $8 * interval '1 microsecond',
                         timestamptz 'epoch' + $9 * interval '1 microsecond', {key}, {is_behind}
                     FROM claimed {REPLACE_UNLESS_LEASED} RETURNING 1
                 )
                 SELECT {IDENTITY}, (SELECT count(*) FROM claimed), count(*)"
            )
        };
        // A consumer that keeps up takes the previous message before this one is committed, and could not clear its
        // hint. So only messages behind a backlog get one. At SERIALIZABLE, reading the queue would cause conflicts.
        let is_behind = format!(
            "current_setting('transaction_isolation') <> 'serializable' AND
             (SELECT q.state = 'waiting' AND (q.is_behind OR
                  (SELECT q.created_at FROM {same_key} ORDER BY q.position LIMIT 1) < clock_timestamp() - interval '1s')
              FROM {same_key} ORDER BY q.position DESC LIMIT 1) IS TRUE",
            same_key = queue(pending, "= (SELECT $11)"),
        );
        let relation = regclass(pending);
        Self {
            without_key: format!("{} FROM parked", enqueue("NULL", "false")),
            with_key: format!(
                "{}, pg_relation_size({relation}) FROM parked",
                enqueue("$11", &is_behind)
            ),
        }
    }
}
