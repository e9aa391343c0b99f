//! Statements that delete pending messages under their leases. `$1` is the group, `$2` the ids, and `$3` the tokens.

use super::fragments::has_id;
use super::messages::{HAS_LEASE, LEASE, LEASES};
use crate::schema::Names;
use crate::transaction::IDENTITY;

const IDS_BY_STATE: &str = "\
string_agg(uuid_send(event_id), '') FILTER (WHERE state = 'running'), \
string_agg(uuid_send(event_id), '') FILTER (WHERE state = 'leased')";

#[derive(Debug)]
pub(crate) struct SettleSql {
    /// Takes one id and token. Returns the transaction's identity and the previous state, unless the lease is lost.
    pub(crate) one: String,
    /// Returns the transaction's identity, and the bytes of the ids that were running and of those that were leased.
    pub(crate) batch: String,
    /// Leaves the records as they are, and returns no rows.
    pub(crate) finish: String,
}

impl SettleSql {
    pub(super) fn new(Names { table, pending, .. }: &Names) -> Self {
        let has_leased_id = has_id("lease.event_id");
        let delete = |leases| format!("DELETE FROM {pending} p USING {leases} WHERE {has_leased_id} AND {HAS_LEASE}");
        // A running message has a record since it was parked. Its time becomes that of this attempt. Unlike an UPDATE,
        // ON CONFLICT always finds it by the primary key.
        let settle = |delete: &str, order: &str, columns: &str| {
            format!(
                "WITH settled AS ({delete} RETURNING p.event_id, p.state), processed AS (
                     INSERT INTO {table} (consumer_group, event_id)
                     SELECT $1, event_id FROM settled WHERE state = 'running' {order}
                     ON CONFLICT (event_id, consumer_group) DO UPDATE SET processed_at = clock_timestamp()
                 ) SELECT {IDENTITY}, {columns} FROM settled"
            )
        };
        Self {
            one: settle(&delete(LEASE), "", "state"),
            batch: settle(&delete(LEASES), "ORDER BY event_id", IDS_BY_STATE),
            finish: delete(LEASES),
        }
    }
}
