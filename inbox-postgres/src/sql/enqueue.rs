//! Statements that claim a new message for the queue. They do not read its key's other messages: see `sql::take`.

use std::sync::OnceLock;

use super::fragments::IN_GROUP;
use super::names::{Names, regclass};
use super::pending::REPLACE_UNLESS_LEASED;
use crate::identity::IDENTITY;
use crate::wakeup::HOLD_LOCK;

pub(crate) struct EnqueueSql {
    /// Returns the number of columns `fingerprint`, or no row if the table is missing. That of nats-outbox has none.
    pub(crate) count_fingerprints: String,
    /// The result of that statement.
    pub(crate) has_fingerprints: OnceLock<bool>,
    pub(crate) plain: Enqueues,
    pub(crate) with_fingerprint: Enqueues,
    /// Takes the group, and ids that the transaction has claimed. Deletes the records of those that it has not parked.
    pub(crate) unclaim: String,
}

/// These take the group, the ids, their fingerprints (the nil UUID for none), and whether to leave out the ids of pending
/// messages (0 or 1). They return the transaction's identity first.
pub(crate) struct Enqueues {
    /// Also parks the message. Returns the numbers of new records and of new pending messages, and the size of the table.
    pub(crate) one: String,
    /// Claims the ids in their order. Returns the bytes of the new ones.
    pub(crate) claim_batch: String,
}

impl EnqueueSql {
    pub(super) fn new(names: &Names) -> Self {
        Self {
            count_fingerprints: format!(
                "SELECT count(*) FILTER (WHERE attname = 'fingerprint') FROM pg_attribute WHERE attrelid = {}
                 HAVING count(*) > 0",
                regclass(&names.table)
            ),
            has_fingerprints: OnceLock::new(),
            unclaim: format!(
                "DELETE FROM {} r WHERE r.consumer_group = $1 AND r.event_id = ANY ($2) AND (
                     SELECT p.state = 'waiting' FROM {} p WHERE p.event_id = r.event_id AND {IN_GROUP}
                 ) IS NOT TRUE",
                names.table, names.pending
            ),
            plain: Enqueues::new(names, "", ""),
            with_fingerprint: Enqueues::new(
                names,
                ", fingerprint",
                ", nullif(fingerprint, '00000000-0000-0000-0000-000000000000')",
            ),
        }
    }
}

impl Enqueues {
    /// `column` and `value` complete the record.
    fn new(Names { table, pending, .. }: &Names, column: &str, value: &str) -> Self {
        // A handler that has settled a message is updating its record, and the insert would wait for it. Others still see
        // the pending message. At SERIALIZABLE, looking for it would make transactions with different ids conflict.
        let claim = |rows: &str| {
            format!(
                "claimed AS (
                     INSERT INTO {table} (consumer_group, event_id{column})
                     SELECT $1, event_id{value} FROM ({rows}) AS new (event_id, fingerprint)
                     WHERE $4 = 0 OR (SELECT current_setting('transaction_isolation') = 'serializable') OR (
                         SELECT p.state = 'leased' FROM {pending} p WHERE p.event_id = new.event_id AND {IN_GROUP}
                     ) IS NOT FALSE
                     ON CONFLICT (event_id, consumer_group) DO NOTHING RETURNING event_id
                 )"
            )
        };
        Self {
            one: format!(
                "WITH {claim}, parked AS (
                     INSERT INTO {pending} AS p (consumer_group, event_id, state, attempts, token, message_id, subject,
                         origin, headers, payload, available_at, published_at, ordering_key)
                     SELECT $1, $2, 'waiting', 0, 0, $5, $6, $7, $8, $9,
                         clock_timestamp() + $10 * interval '1 microsecond',
                         timestamptz 'epoch' + $11 * interval '1 microsecond', $12
                     FROM claimed {REPLACE_UNLESS_LEASED} RETURNING 1
                 )
                 SELECT {IDENTITY}, (SELECT count(*) FROM claimed), count(*), pg_relation_size({relation}), {HOLD_LOCK}
                 FROM parked",
                claim = claim("SELECT $2::uuid, $3::uuid"),
                relation = regclass(pending),
            ),
            // The subqueries hide the number of ids, so that one plan serves all calls.
            claim_batch: format!(
                "WITH {claim} SELECT {IDENTITY}, string_agg(uuid_send(event_id), ''), {HOLD_LOCK} FROM claimed",
                claim = claim("SELECT unnest((SELECT $2::uuid[])), unnest((SELECT $3::uuid[]))"),
            ),
        }
    }
}
