//! Statements that delete pending messages if the caller's fencing token is still current, even if its lease has
//! expired. `$1` is the group, `$2` the ids, and `$3` the tokens.

use super::fragments::has_id;
use super::messages::{HAS_LEASE, LEASE, LEASES};
use crate::schema::Names;
use crate::transaction::IDENTITY;

const IDS_BY_STATE: &str = "\
string_agg(uuid_send(event_id), '') FILTER (WHERE state = 'running'), \
string_agg(uuid_send(event_id), '') FILTER (WHERE state = 'leased')";

#[derive(Debug)]
pub(crate) struct SettleSql {
    /// Settles a single message. Returns the transaction's identity and the message's previous state, or no row if the
    /// lease was lost.
    pub(crate) one: String,
    /// Settles a batch. Returns the transaction's identity, the ids that were `running`, and the ids that were
    /// `leased`. Both lists are concatenated bytes.
    pub(crate) batch: String,
    /// Deletes a batch without updating its records. Returns no rows.
    pub(crate) finish: String,
}

impl SettleSql {
    pub(super) fn new(Names { table, pending, .. }: &Names) -> Self {
        let has_leased_id = has_id("lease.event_id");
        let delete = |leases| format!("DELETE FROM {pending} p USING {leases} WHERE {has_leased_id} AND {HAS_LEASE}");
        // A running message already got its record when it was parked, so we only set `processed_at` to the time of
        // this attempt. We use an upsert because, unlike `UPDATE`, it always finds the record by primary key.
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
