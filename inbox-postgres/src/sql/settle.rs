//! Statements that delete pending messages under their leases. `$1` is the group, `$2` the ids, and `$3` the tokens.

use super::fragments::has_id;
use super::names::Names;
use super::pending::{HAS_LEASE, LEASE, LEASES};
use crate::identity::IDENTITY;

/// Like [`LEASES`], with the places `$4`.
const PLACED_LEASES: &str = "\
(SELECT * FROM unnest((SELECT $2::uuid[]), (SELECT $3::bigint[]), (SELECT $4::tid[])) LIMIT (SELECT cardinality($2))) \
AS lease (event_id, token, place)";

const IS_AT_PLACE: &str = "p.ctid = lease.place AND (p.event_id = lease.event_id AND p.consumer_group = $1) IS TRUE";

const IDS_BY_STATE: &str = "\
string_agg(uuid_send(event_id), '') FILTER (WHERE state = 'running'), \
string_agg(uuid_send(event_id), '') FILTER (WHERE state = 'leased')";

#[derive(Debug)]
pub(crate) struct SettleSql {
    /// Takes one id and token. Returns the transaction's identity and the previous state, unless the lease is lost.
    pub(crate) one: String,
    /// Returns the transaction's identity, and the bytes of the ids that were running and of those that were leased.
    pub(crate) batch: Deletion,
    /// Leaves the records as they are, and returns no rows.
    pub(crate) finish: Deletion,
}

/// Two forms of a statement.
#[derive(Debug)]
pub(crate) struct Deletion {
    pub(crate) by_id: String,
    /// Also takes the [places](crate::caches::places), and misses rows that have moved.
    pub(crate) by_place: String,
}

impl SettleSql {
    pub(super) fn new(Names { table, pending, .. }: &Names) -> Self {
        let delete = |leases: &str, is_its_row: &str| {
            format!("DELETE FROM {pending} p USING {leases} WHERE {is_its_row} AND {HAS_LEASE}")
        };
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
        let has_leased_id = has_id("lease.event_id");
        let (by_id, by_place) = (delete(LEASES, &has_leased_id), delete(PLACED_LEASES, IS_AT_PLACE));
        Self {
            one: settle(&delete(LEASE, &has_leased_id), "", "state"),
            batch: Deletion {
                by_id: settle(&by_id, "ORDER BY event_id", IDS_BY_STATE),
                by_place: settle(&by_place, "ORDER BY event_id", IDS_BY_STATE),
            },
            finish: Deletion { by_id, by_place },
        }
    }
}
