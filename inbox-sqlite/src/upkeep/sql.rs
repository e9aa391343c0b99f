//! The statements that count and delete records.

use super::names::{NOW, Names};

/// Counts and forgets records.
pub(crate) struct Upkeep {
    pub(crate) forget_discarded: String,
    pub(crate) forget: String,
    /// Takes the id, the group and the age.
    pub(crate) delete_old: String,
    pub(crate) count_old: String,
    pub(crate) has_processed: String,
    pub(crate) ages: String,
    pub(crate) groups: String,
    pub(crate) count: String,
    pub(crate) count_by_minute: String,
    pub(crate) estimate: String,
}

impl Upkeep {
    pub(super) fn new(names: &Names) -> Self {
        let Names { table, pending, .. } = names;
        let is_not_pending = is_not_pending(names);
        Self {
            forget_discarded: format!(
                "DELETE FROM {pending} WHERE event_id = ?1 AND consumer_group = ?2 AND state = 'discarded'"
            ),
            // Keeps the record of a pending message. Without it, a redelivery would be processed again.
            forget: format!(
                "DELETE FROM {table} WHERE event_id = ?1 AND consumer_group = ?2
                     AND NOT EXISTS (SELECT 1 FROM {pending} WHERE event_id = ?1 AND consumer_group = ?2)"
            ),
            delete_old: format!(
                "DELETE FROM {table} WHERE event_id = ?1 AND consumer_group = ?2 AND processed_at < {NOW} - ?3
                     AND NOT EXISTS (SELECT 1 FROM {pending} WHERE event_id = ?1 AND consumer_group = ?2)"
            ),
            has_processed: format!(
                "SELECT EXISTS (SELECT 1 FROM {table} record WHERE consumer_group = ?1 AND {is_not_pending})"
            ),
            ages: format!(
                "SELECT {NOW} - (SELECT processed_at FROM {table} record WHERE consumer_group = ?1 AND {is_not_pending}
                                 ORDER BY processed_at LIMIT 1),
                        {NOW} - (SELECT max(processed_at) FROM {table} WHERE consumer_group = ?1)"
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

/// Finds what a purge deletes. Both statements take the group, the age and the limit.
pub(crate) struct Purge {
    /// Deletes discarded messages. After them, deletes leases of messages that were never redelivered.
    pub(crate) pending: String,
    /// Also takes the time and the id of a cursor, and whether to include records that must be kept.
    pub(crate) records: String,
}

impl Purge {
    pub(super) fn of_group(names: &Names) -> Self {
        let (table, is_not_pending) = (&names.table, is_not_pending(names));
        Self {
            pending: delete_ended(names, "consumer_group = ?1"),
            // The index ends with the id, because that is the primary key. The rest of the cursor's millisecond is a query
            // of its own, so that both begin with a seek, however many records have the same time.
            records: format!(
                "SELECT event_id, consumer_group, processed_at FROM {table}
                 WHERE consumer_group = ?1 AND processed_at = ?4 AND event_id > ?5
                 UNION ALL
                 SELECT event_id, consumer_group, processed_at FROM {table} record
                 WHERE consumer_group = ?1 AND processed_at > coalesce(?4, -1e19) AND processed_at < {NOW} - ?2
                     AND (?6 OR {is_not_pending})
                 ORDER BY processed_at, event_id LIMIT ?3"
            ),
        }
    }

    pub(super) fn of_all(names: &Names) -> Self {
        let (table, is_not_pending) = (&names.table, is_not_pending(names));
        Self {
            pending: delete_ended(names, "?1 IS NULL"),
            // A cursor has no room for a group.
            records: format!(
                "SELECT event_id, consumer_group, NULL FROM {table} record
                 WHERE coalesce(?1, ?4, ?5) IS NULL AND processed_at < {NOW} - ?2 AND (?6 OR {is_not_pending})
                 LIMIT ?3"
            ),
        }
    }
}

fn delete_ended(Names { pending, .. }: &Names, of_group: &str) -> String {
    format!(
        "DELETE FROM {pending} WHERE position IN (
             SELECT position FROM {pending}
             WHERE {of_group} AND state IN ('discarded', 'leased') AND available_at < {NOW} - ?2
             ORDER BY state LIMIT ?3)
         RETURNING event_id, consumer_group"
    )
}

/// Returns a condition on the row `record`.
fn is_not_pending(Names { pending, .. }: &Names) -> String {
    format!(
        "NOT EXISTS (SELECT 1 FROM {pending} WHERE event_id = record.event_id AND consumer_group = record.consumer_group)"
    )
}
