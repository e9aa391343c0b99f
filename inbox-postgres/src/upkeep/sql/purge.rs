//! Statements that delete old records. `$1` is the group, `$2` the minimum age in microseconds, and `$3` the step size
//! (the maximum number of rows to delete). Minutes are counted from the Unix epoch.

use crate::connection::columns;
use crate::pending::sql::Loader;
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
    /// Deletes old rows from the pending table, and returns their ids. These are messages that an operator discarded,
    /// and leases that expired long ago.
    pub(crate) pending: String,
    /// Deletes old records without requiring the purge index, and returns how many it deleted.
    pub(crate) anywhere: String,
    /// Deletes old records, oldest minute first, using the purge index. Additional arguments:
    ///
    /// - `$4`: the minute to start at, or NULL to start at the beginning
    /// - `$5`: the number of records to scan, or NULL for no limit. The scan then continues to the end of that minute.
    ///
    /// Returns a [`by_index_row`]:
    ///
    /// - the number of deleted records
    /// - the minute of the newest deleted record
    /// - the minute at which `$5` limits the scan, or NULL if the scan can reach the end
    /// - the highest deleted `ctid`, from which a table scan can continue. It is NULL unless all deleted records are
    ///   from one minute and the server has `ctid` range scans (PostgreSQL 14 and later).
    pub(crate) by_index: String,
    /// Deletes old records that were written in minute `$4` and lie between the `ctid`s `$5` and `$6`. Examines at most
    /// `$3` such records, and deletes from a single partition.
    ///
    /// Returns the number of deleted records. If it reached the limit of `$3`, also returns the last `ctid` examined,
    /// where the next call continues.
    pub(crate) by_ctid: String,
    /// Returns the minute of the oldest record whose message is not in the pending table. If there is no such record,
    /// returns the current minute minus one.
    ///
    /// `$1` is the group. `$2` is the minute at which to start searching, or NULL.
    pub(crate) first_minute: String,
    /// Returns two ages: that of the oldest record whose message is not in the pending table, and that of the newest
    /// record.
    ///
    /// `$1` is the group. `$2` is the minute at which to start searching for the oldest record, or NULL.
    pub(crate) ages: String,
}

impl PurgeSql {
    pub(crate) fn new(Names { table, pending, .. }: &Names) -> Self {
        let has_no_pending = has_no_pending(pending);
        let last_old_minute = format!("date_trunc('minute', {CUTOFF} AT TIME ZONE 'UTC')");
        // The index only has times truncated to the minute, so queries also need this check of the exact cutoff.
        let is_old = format!("processed_at < (SELECT {CUTOFF})");
        let minute = "(timestamp 'epoch' + $4 * interval '1 minute')";
        let from_minute = format!("consumer_group = $1 AND {MINUTE} >= coalesce({minute}, '-infinity')");
        // This filter is for the scan by `ctid` range, so `IS TRUE` keeps the planner from choosing an index instead.
        // The subqueries make the server compute the start and end of the minute once, instead of per row.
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
            // `ORDER BY state` puts discarded messages first. Their records can only be purged once these rows are
            // gone. The `leased` rows are expired leases of messages that the broker never redelivered.
            pending: format!(
                "DELETE FROM {pending} p USING {} RETURNING event_id",
                Loader::fragment(
                    "by_id",
                    &format!(
                        "SELECT event_id FROM {pending}
                     WHERE consumer_group = $1 AND state IN ('discarded', 'leased') AND available_at < {CUTOFF}
                     ORDER BY state LIMIT $3 FOR UPDATE SKIP LOCKED"
                    )
                ),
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
            // A `ctid` is only unique within a partition. Deleting from several partitions would need a join on
            // `(tableoid, ctid)`, which doubles the run time, so this statement handles a single partition.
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
        Loader::fragment("has_id", "record.event_id")
    )
}

/// Returns a condition that holds if `record` has no pending message. If the pending table is small, the condition
/// reads it once instead of doing a lookup per record. "Small" refers to its size on disk, including deleted rows.
///
/// `unnest(ARRAY(...))` makes the planner expect few ids, so that it always uses a hash table for `NOT IN`.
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
