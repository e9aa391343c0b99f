//! Statements that delete old records. `$1` is the group, `$2` the minimum age in microseconds, and `$3` the step size
//! (the maximum number of rows to delete). Minutes are counted from the Unix epoch.

use crate::connection::columns;
use crate::pending::sql::fragments::{by_id, has_id};
use crate::schema::{Names, regclass};

/// The indexed expression of the purge index: `processed_at`, truncated to the minute.
pub(super) const MINUTE: &str = "date_trunc('minute', processed_at AT TIME ZONE 'UTC')";

const CUTOFF: &str = "(now() - $2 * interval '1 microsecond')";

/// How many records to read at each end of the purge index to find the oldest and newest age. Reading just one isn't
/// enough, because entries within a minute aren't ordered by time.
const SAMPLE: u32 = 1_000;

columns! { by_index_row { REMOVED, LAST_MINUTE, FINISHED_MINUTE, LAST_CTID } }
columns! { by_ctid_row { REMOVED, LAST_CTID } }
columns! { ages_row { OLDEST, NEWEST } }

#[derive(Debug)]
pub(crate) struct PurgeSql {
    /// Returns whether the records table has the purge index. A table created by another library may lack it.
    pub(crate) has_index: String,
    /// Returns a group that has records to delete. Its only argument is the age.
    pub(crate) find_group: String,
    /// Deletes old discarded messages and long-expired leases, and returns their ids.
    pub(crate) pending: String,
    /// Deletes old records without requiring the purge index, and returns how many it deleted.
    pub(crate) anywhere: String,
    /// Deletes old records in purge index order. `$4` is the minute to start at, or NULL. `$5` is the number of records
    /// to scan, or NULL for no limit. That limit is rounded up to the end of a minute.
    ///
    /// Returns a [`by_index_row`]: the number of deleted records, their latest minute, and the last minute scanned
    /// (NULL if the scan reached the end). If all deleted records are from one minute and the server supports `ctid`
    /// range scans (PostgreSQL 14 and later), also returns their highest `ctid`.
    pub(crate) by_index: String,
    /// Deletes old records of minute `$4` between the `ctid`s `$5` and `$6`. It considers at most one step's worth of
    /// records, and deletes from a single partition. Returns the number deleted, and the last `ctid` if it found a full
    /// step.
    pub(crate) by_ctid: String,
    /// Returns the minute of the oldest record without a pending message, or the previous minute if there is none.
    /// Arguments: the group, and the minute to start at or NULL.
    pub(crate) first_minute: String,
    /// Returns the ages of the oldest and newest records. Arguments: the group, and the minute at which to start
    /// looking for the oldest, or NULL.
    pub(crate) ages: String,
}

impl PurgeSql {
    pub(crate) fn new(Names { table, pending, .. }: &Names) -> Self {
        let has_no_pending = has_no_pending(pending);
        let last_old_minute = format!("date_trunc('minute', {CUTOFF} AT TIME ZONE 'UTC')");
        // Conditions on the minute can use the index. This condition adds the exact cutoff.
        let is_old = format!("processed_at < (SELECT {CUTOFF})");
        let minute = "(timestamp 'epoch' + $4 * interval '1 minute')";
        let from_minute = format!("consumer_group = $1 AND {MINUTE} >= coalesce({minute}, '-infinity')");
        // `IS TRUE` keeps the planner from using an index here. The subqueries make the server compute each bound once
        // instead of per row.
        let is_of_minute = format!(
            "(consumer_group = $1 AND processed_at >= (SELECT {minute} AT TIME ZONE 'UTC')
              AND processed_at < (SELECT ({minute} + interval '1 minute') AT TIME ZONE 'UTC')) IS TRUE"
        );
        Self {
            has_index: format!(
                "SELECT EXISTS (SELECT FROM pg_index WHERE indrelid = {} AND indisvalid AND indpred IS NULL
                     AND pg_get_indexdef(indexrelid)
                         LIKE '%btree (consumer_group, date_trunc(''minute''%')::text",
                regclass(table)
            ),
            find_group: format!(
                "SELECT consumer_group FROM {table} AS record WHERE processed_at < now() - $1 * interval '1 microsecond'
                     AND NOT EXISTS (SELECT FROM {pending} AS pending
                                     WHERE pending.event_id = record.event_id
                                         AND pending.consumer_group = record.consumer_group
                                       AND (state <> 'discarded'
                                           OR available_at >= now() - $1 * interval '1 microsecond'))
                 LIMIT 1 FOR UPDATE SKIP LOCKED"
            ),
            // Deletes old discarded messages first, which makes their records purgeable. Then deletes the expired
            // leases of messages that were never redelivered.
            pending: format!(
                "DELETE FROM {pending} p USING {} RETURNING event_id",
                by_id(&format!(
                    "SELECT event_id FROM {pending}
                     WHERE consumer_group = $1 AND state IN ('discarded', 'leased') AND available_at < {CUTOFF}
                     ORDER BY state LIMIT $3 FOR UPDATE SKIP LOCKED"
                )),
            ),
            // With NOT IN instead of NOT EXISTS, a purge would take minutes if the pending messages do not fit into
            // `work_mem`.
            anywhere: format!(
                "WITH removed AS (
                     DELETE FROM {table} WHERE consumer_group = $1 AND event_id = ANY (ARRAY(
                         SELECT event_id FROM {table} AS record
                         WHERE consumer_group = $1 AND processed_at < {CUTOFF} AND {MINUTE} <= {last_old_minute}
                           AND NOT EXISTS (SELECT FROM {pending} AS pending
                                           WHERE pending.event_id = record.event_id AND pending.consumer_group = $1)
                         LIMIT $3 FOR UPDATE SKIP LOCKED))
                     RETURNING event_id
                 )
                 SELECT count(*) FROM removed"
            ),
            // Deleting by `ctid` saves a primary key lookup per record.
            by_index: format!(
                "WITH bound AS (
                     SELECT {MINUTE} AS minute FROM {table}
                     WHERE $5 IS NOT NULL AND {from_minute} AND {MINUTE} <= {last_old_minute}
                     ORDER BY {MINUTE} OFFSET $5 LIMIT 1
                 ), locked AS (
                     SELECT tableoid, ctid, processed_at FROM {table} AS record
                     WHERE {is_old} AND {has_no_pending} AND {from_minute}
                         AND {MINUTE} <= coalesce((SELECT minute FROM bound), {last_old_minute})
                     ORDER BY {MINUTE} LIMIT $3 FOR UPDATE SKIP LOCKED
                 ), removed AS (
                     DELETE FROM {table} AS record USING locked
                     WHERE record.ctid = locked.ctid AND record.tableoid = locked.tableoid RETURNING true
                 )
                 SELECT (SELECT count(*) FROM removed), {last_minute}, (SELECT {bound} FROM bound),
                     CASE WHEN min({MINUTE}) = max({MINUTE}) AND current_setting('server_version_num')::int >= 140000
                         THEN (array_agg(ctid ORDER BY ctid DESC))[1]::text END
                 FROM locked",
                last_minute = number(&format!("max({MINUTE})")),
                bound = number("minute"),
            ),
            // A `ctid` is unique within a partition, so restricting the delete to one partition avoids a join, which
            // would double the run time.
            by_ctid: format!(
                "WITH seen AS (
                     SELECT count(*), max(ctid) AS last, min(tableoid) AS part FROM (
                         SELECT tableoid, ctid FROM {table}
                         WHERE ctid > $5::tid AND ctid < $6::tid AND {is_of_minute} AND {is_old} LIMIT $3) AS places
                 ), removed AS (
                     DELETE FROM {table} WHERE tableoid = (SELECT part FROM seen) AND ctid = ANY (ARRAY(
                         SELECT ctid FROM {table} AS record
                         WHERE tableoid = (SELECT part FROM seen) AND ctid > $5::tid AND ctid <= (SELECT last FROM seen)
                             AND {is_of_minute} AND {is_old} AND {has_no_pending}
                         LIMIT $3 FOR UPDATE SKIP LOCKED))
                     RETURNING true
                 )
                 SELECT (SELECT count(*) FROM removed), CASE WHEN count = $3 THEN last::text END FROM seen",
                has_no_pending = has_no_pending_in_bulk(pending),
            ),
            first_minute: first_minute(table, &has_no_pending),
            ages: ages(table, &has_no_pending),
        }
    }
}

/// Returns a condition that holds if `record` has no pending message. Unlike `NOT EXISTS`, this form can't be planned
/// as a join that scans the whole pending table.
fn has_no_pending(pending: &str) -> String {
    format!(
        "(SELECT true FROM {pending} p WHERE {}) IS NULL",
        has_id("record.event_id")
    )
}

/// Like [`has_no_pending`], but if the pending table is small, reads it once instead of doing a lookup per record. The
/// size check includes deleted rows. `unnest` makes the planner expect few ids, so that it always hashes them.
fn has_no_pending_in_bulk(pending: &str) -> String {
    const BYTES_PER_RECORD: u32 = 500;
    format!(
        "CASE WHEN (SELECT pg_total_relation_size({}) BETWEEN 1 AND $3 * {BYTES_PER_RECORD})
             THEN record.event_id NOT IN (SELECT unnest(ARRAY(SELECT event_id FROM {pending} WHERE consumer_group = $1)))
             ELSE {} END",
        regclass(pending),
        has_no_pending(pending)
    )
}

fn number(minute: &str) -> String {
    format!("(date_part('epoch', {minute}) / 60)::bigint")
}

/// Returns a `FROM ... WHERE` fragment for the group's records from minute `first` on, or all of them if `first` is
/// NULL.
fn in_index(table: &str, first: &str) -> String {
    format!(
        "{table} AS record WHERE consumer_group = $1
             AND {MINUTE} >= coalesce(timestamp 'epoch' + {first}::bigint * interval '1 minute', '-infinity')"
    )
}

fn first_minute(table: &str, has_no_pending: &str) -> String {
    format!(
        "SELECT coalesce((SELECT {found} FROM {records} AND {has_no_pending} ORDER BY {MINUTE} LIMIT 1), {now} - 1)",
        found = number(MINUTE),
        records = in_index(table, "$2"),
        now = number("date_trunc('minute', now() AT TIME ZONE 'UTC')"),
    )
}

fn ages(table: &str, has_no_pending: &str) -> String {
    let age = |time: &str| format!("(date_part('epoch', clock_timestamp() - {time}) * 1000000)::bigint");
    format!(
        "SELECT (SELECT {oldest} FROM (
                     SELECT processed_at FROM {from_first} AND {has_no_pending} ORDER BY {MINUTE} LIMIT {SAMPLE}) AS first),
                (SELECT {newest} FROM (
                     SELECT processed_at FROM {all} ORDER BY {MINUTE} DESC LIMIT {SAMPLE}) AS last)",
        oldest = age("min(processed_at)"),
        newest = age("max(processed_at)"),
        from_first = in_index(table, "$2"),
        all = in_index(table, "NULL"),
    )
}
