//! The statements that count and delete records.

use super::names::{NOW, Names};

/// Counts and forgets records.
pub(crate) struct Upkeep {
    pub(crate) forget_discarded: String,
    pub(crate) forget: String,
    pub(crate) count_old: String,
    pub(crate) groups: String,
    pub(crate) count: String,
    pub(crate) count_by_minute: String,
    pub(crate) estimate: String,
}

impl Upkeep {
    pub(super) fn new(names: &Names) -> Self {
        let Names { table, pending, .. } = names;
        Self {
            forget_discarded: format!(
                "DELETE FROM {pending} WHERE event_id = ?1 AND consumer_group = ?2 AND state = 'discarded'"
            ),
            // Keeps the record of a pending message. Without it, a redelivery would be processed again.
            forget: format!(
                "DELETE FROM {table} WHERE event_id = ?1 AND consumer_group = ?2
                     AND NOT EXISTS (SELECT 1 FROM {pending} WHERE event_id = ?1 AND consumer_group = ?2)"
            ),
            count_old: format!(
                "SELECT count(*) FROM {table} record WHERE consumer_group = ?1 AND processed_at < {NOW} - ?2
                     AND NOT EXISTS (SELECT 1 FROM {pending}
                                     WHERE event_id = record.event_id AND consumer_group = record.consumer_group
                                       AND (state <> 'discarded' OR available_at >= {NOW} - ?2))"
            ),
            // Jumps from each group to the next one in the indexes of both tables.
            groups: format!(
                "WITH RECURSIVE groups(name) AS (
                     SELECT ''
                     UNION ALL
                     SELECT (SELECT min(next) FROM (
                         SELECT min(consumer_group) AS next FROM {table} WHERE consumer_group > groups.name
                         UNION ALL
                         SELECT min(consumer_group) FROM {pending} WHERE consumer_group > groups.name))
                     FROM groups WHERE name IS NOT NULL)
                 SELECT name FROM groups WHERE name <> ''"
            ),
            count: format!(
                "SELECT (SELECT count(*) FROM (SELECT 1 FROM {table} WHERE consumer_group = ?1 LIMIT ?2)),
                        (SELECT min(processed_at) FROM {table} WHERE consumer_group = ?1)"
            ),
            count_by_minute: format!(
                "WITH RECURSIVE minute(ago) AS (SELECT 0 UNION ALL SELECT ago + 1 FROM minute WHERE ago < 59)
                 SELECT (SELECT count(*) FROM {table} WHERE consumer_group = ?1
                         AND processed_at > {NOW} - (ago + 1) * 60000 AND processed_at <= {NOW} - ago * 60000)
                 FROM minute"
            ),
            // Counts the records in a thousand slices, which are a fiftieth of the time since the oldest record (?2).
            estimate: format!(
                "WITH RECURSIVE slice(start, length) AS (
                     SELECT ?2 + 25 * length, length FROM (SELECT ({NOW} - ?2) / 50000 + 1 AS length)
                     UNION ALL
                     SELECT start + 50 * length, length FROM slice WHERE start < {NOW})
                 SELECT 50 * count(*) FROM slice CROSS JOIN {table}
                 WHERE consumer_group = ?1 AND processed_at >= start AND processed_at < start + length"
            ),
        }
    }
}

/// Deletes old rows of the groups that a condition selects.
pub(crate) struct Purge {
    pub(crate) pending: String,
    pub(crate) records: String,
}

impl Purge {
    pub(super) fn new(names: &Names, of_group: &str) -> Self {
        let Names { table, pending, .. } = names;
        Self {
            // Deletes discarded messages, whose records can then be deleted, too. After them, deletes leases of
            // messages that were never redelivered.
            pending: format!(
                "DELETE FROM {pending} WHERE position IN (
                     SELECT position FROM {pending}
                     WHERE {of_group} AND state IN ('discarded', 'leased') AND available_at < {NOW} - ?2
                     ORDER BY state LIMIT ?3)"
            ),
            records: format!(
                "DELETE FROM {table} WHERE (event_id, consumer_group) IN (
                     SELECT event_id, consumer_group FROM {table} record
                     WHERE {of_group} AND processed_at < {NOW} - ?2
                       AND NOT EXISTS (SELECT 1 FROM {pending}
                                       WHERE event_id = record.event_id AND consumer_group = record.consumer_group)
                     LIMIT ?3)"
            ),
        }
    }
}
