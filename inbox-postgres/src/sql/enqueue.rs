//! Statements that claim and park a new message at once.

use super::fragments::queue;
use super::names::{Names, regclass};
use super::pending::REPLACE_UNLESS_LEASED;
use crate::identity::IDENTITY;

/// The statements that enqueue return the transaction's identity, and the numbers of new records and of new pending
/// messages.
pub(crate) struct EnqueueSql {
    /// Returns the names of both tables with their schemas, or no row if one is missing.
    pub(crate) locate: String,
    pub(crate) without_key: String,
    /// Also takes the ordering key, and also returns the size of the table.
    pub(crate) with_key: String,
}

impl EnqueueSql {
    pub(super) fn new(Names { table, pending, .. }: &Names) -> Self {
        let enqueue = |key: &str, is_behind: &str| {
            format!(
                "WITH claimed AS (
                     INSERT INTO {table} (consumer_group, event_id) VALUES ($1, $2)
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
            same_key = queue(pending, "= (SELECT $10)"),
        );
        let (records, relation) = (regclass(table), regclass(pending));
        Self {
            locate: format!(
                "SELECT format('%s.%I', r.relnamespace::regnamespace, r.relname),
                        format('%s.%I', p.relnamespace::regnamespace, p.relname)
                 FROM pg_class r, pg_class p WHERE r.oid = {records} AND p.oid = {relation}"
            ),
            without_key: format!("{} FROM parked", enqueue("NULL", "false")),
            with_key: format!(
                "{}, pg_relation_size({relation}) FROM parked",
                enqueue("$10", &is_behind)
            ),
        }
    }
}
