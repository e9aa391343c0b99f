//! Statements that count and forget records. Ages are in microseconds.

use super::purge::MINUTE;
use crate::connection::columns;
use crate::schema::{Names, regclass};

columns! { total_row { COUNT, OLDEST } }
columns! { minute_row { MINUTES_AGO, COUNT } }

#[derive(Debug)]
pub(crate) struct LookupsSql {
    pub(crate) unlogged: String,
    pub(crate) forget_discarded: String,
    pub(crate) forget: String,
    pub(crate) count_old: String,
    /// Returns a row if the group has a processed message, that is, a record without a pending row. Requires the purge
    /// index.
    pub(crate) any_processed: String,
    /// Like `any_processed`, for tables without the purge index. Only scans the first 500,000 records.
    pub(crate) any_processed_in_sample: String,
    pub(crate) groups: String,
    pub(crate) count: String,
    pub(crate) count_by_minute: String,
    pub(crate) estimate: String,
}

impl LookupsSql {
    pub(crate) fn new(names: &Names) -> Self {
        let Names { table, pending, .. } = names;
        let record_parts = parts(table);
        let pending_parts = parts(pending);
        let scale = format!("(SELECT greatest(1, sum(pg_relation_size(relid)) / 8e6) FROM ({record_parts}) AS parts)");
        // Use a scalar subquery, because the planner may turn `NOT EXISTS` into a scan of all pending messages.
        let is_processed = format!(
            "consumer_group = $1
             AND (SELECT 1 FROM {pending} WHERE event_id = record.event_id AND consumer_group = $1) IS NULL"
        );
        Self {
            unlogged: format!(
                "SELECT oid::regclass::text FROM pg_class WHERE relpersistence = 'u' AND relkind = 'r'
                     AND oid = ANY (ARRAY({record_parts} UNION {pending_parts} UNION SELECT {checkpoints})::oid[])",
                checkpoints = regclass(&names.checkpoints),
            ),
            forget_discarded: format!(
                "DELETE FROM {pending} WHERE consumer_group = $1 AND event_id = $2 AND state = 'discarded'
                 RETURNING event_id"
            ),
            // Deletes a record, unless its message is still in the pending table. Without the record, a redelivery
            // would count as new, and would be processed in addition to the pending message.
            forget: format!(
                "DELETE FROM {table} WHERE consumer_group = $1 AND event_id = $2
                     AND NOT EXISTS (SELECT FROM {pending} WHERE consumer_group = $1 AND event_id = $2)
                 RETURNING event_id"
            ),
            count_old: format!(
                "SELECT count(*) FROM {table} AS record
                 WHERE consumer_group = $1 AND processed_at < now() - $2 * interval '1 microsecond'
                   AND NOT EXISTS (SELECT FROM {pending} AS pending
                                   WHERE pending.event_id = record.event_id AND pending.consumer_group = $1
                                     AND (state <> 'discarded'
                                         OR available_at >= now() - $2 * interval '1 microsecond'))
                   AND {MINUTE} <= date_trunc('minute', (now() - $2 * interval '1 microsecond') AT TIME ZONE 'UTC')"
            ),
            any_processed: format!(
                "SELECT event_id FROM {table} AS record WHERE {is_processed} ORDER BY {MINUTE} LIMIT 1"
            ),
            any_processed_in_sample: format!(
                "SELECT event_id FROM (SELECT event_id, consumer_group FROM {table} LIMIT 500000) AS record
                 WHERE {is_processed} LIMIT 1"
            ),
            // A loose index scan: jumps from each group to the next in the purge index.
            groups: format!(
                "WITH RECURSIVE groups AS (
                     (SELECT consumer_group FROM {table} ORDER BY consumer_group LIMIT 1)
                     UNION ALL
                     SELECT (SELECT consumer_group FROM {table} WHERE consumer_group > groups.consumer_group
                             ORDER BY consumer_group LIMIT 1)
                     FROM groups WHERE consumer_group IS NOT NULL
                 )
                 SELECT consumer_group FROM groups WHERE consumer_group IS NOT NULL
                 UNION ALL SELECT DISTINCT consumer_group FROM {pending}"
            ),
            count: format!(
                "SELECT (SELECT count(*) FROM (SELECT FROM {table} WHERE consumer_group = $1 LIMIT $2) AS counted),
                        (SELECT (extract(epoch FROM min(processed_at)) * 1000000)::bigint FROM {table}
                         WHERE consumer_group = $1
                           AND {MINUTE} = (SELECT min({MINUTE}) FROM {table} WHERE consumer_group = $1))"
            ),
            // Scans newest first, so that the limit cuts off the oldest minutes.
            count_by_minute: format!(
                "SELECT floor(date_part('epoch', now() - processed_at) / 60)::bigint AS minutes_ago, count(*) FROM (
                     SELECT processed_at FROM {table} WHERE consumer_group = $1
                       AND {MINUTE} >= date_trunc('minute', (now() - interval '1 hour') AT TIME ZONE 'UTC')
                     ORDER BY {MINUTE} DESC LIMIT $2) AS newest
                 GROUP BY minutes_ago"
            ),
            // Samples about 8 MB of the table. `REPEATABLE` picks the same blocks each time, which keeps the estimate
            // stable.
            estimate: format!(
                "SELECT (count(*) * {scale})::bigint
                 FROM {table} TABLESAMPLE SYSTEM (100 / {scale}) REPEATABLE (0)
                 WHERE consumer_group = $1"
            ),
        }
    }
}

/// Returns a query for a table and its partitions. A partitioned table stores no rows itself.
pub(super) fn parts(table: &str) -> String {
    let table = regclass(table);
    format!("SELECT relid FROM pg_partition_tree({table}) UNION SELECT {table}")
}
