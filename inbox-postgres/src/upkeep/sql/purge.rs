//! Statements that delete old records. `$1` is the group, `$2` the age in microseconds, and `$3` the size of a step.
//! Minutes count from 1970.

use crate::connection::columns;
use crate::pending::sql::fragments::{by_id, has_id};
use crate::schema::{Names, regclass};

/// The expression in the index for purging.
pub(super) const MINUTE: &str = "date_trunc('minute', processed_at AT TIME ZONE 'UTC')";

const CUTOFF: &str = "(now() - $2 * interval '1 microsecond')";

/// How many records at each end of the index give the ages. Within a minute, the index has no order of time.
const SAMPLE: u32 = 1_000;

columns! { by_index_row { REMOVED, LAST_MINUTE, FINISHED_MINUTE, LAST_CTID } }
columns! { by_ctid_row { REMOVED, LAST_CTID } }
columns! { ages_row { OLDEST, NEWEST } }

#[derive(Debug)]
pub(crate) struct PurgeSql {
    /// Returns whether the table has the index for purging. The table of another library may not.
    pub(crate) has_index: String,
    /// Takes only the age, and returns a group with records to delete.
    pub(crate) find_group: String,
    /// Returns the ids of the deleted messages.
    pub(crate) pending: String,
    /// Works on every table, and returns the number of deleted records.
    pub(crate) anywhere: String,
    /// Takes the first minute or NULL, and how many records to look at, or NULL for all. Always finishes a minute.
    ///
    /// Returns the number of deleted records, their last minute, and the last minute that it has looked at unless that is
    /// the end. If all records are from one minute, and the server can read a range of rows, also returns their last `ctid`.
    pub(crate) by_index: String,
    /// Takes a minute, and two `ctid`s between which it looks at one step of old records of that minute. Deletes from one
    /// partition. Returns the number of deleted records, and the last `ctid` if there were enough to look at.
    pub(crate) by_ctid: String,
    /// Takes only the group, and the first minute or NULL. Returns the minute of the first record without a pending message,
    /// or else the last minute.
    pub(crate) first_minute: String,
    /// Takes the same, and returns the ages of the oldest and the newest record.
    pub(crate) ages: String,
}

impl PurgeSql {
    pub(crate) fn new(Names { table, pending, .. }: &Names) -> Self {
        let has_no_pending = has_no_pending(pending);
        let last_old_minute = format!("date_trunc('minute', {CUTOFF} AT TIME ZONE 'UTC')");
        // The minute uses the index, and the time is exact.
        let is_old = format!("processed_at < (SELECT {CUTOFF})");
        let minute = "(timestamp 'epoch' + $4 * interval '1 minute')";
        let from_minute = format!("consumer_group = $1 AND {MINUTE} >= coalesce({minute}, '-infinity')");
        // `IS TRUE` keeps the planner from using an index. The server computes a subquery once, and not for each row.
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
            // Deletes discarded messages, whose records can then be deleted, too. After them, deletes leases of
            // messages that were never redelivered.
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
            // A `ctid` saves a search in the primary key.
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
            // Within one partition, a `ctid` names one row. So this needs no join, which would double its time.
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

/// Returns the condition that a `record` has no pending message. Unlike NOT EXISTS, it cannot become a join that reads them all.
fn has_no_pending(pending: &str) -> String {
    format!(
        "(SELECT true FROM {pending} p WHERE {}) IS NULL",
        has_id("record.event_id")
    )
}

/// Like [`has_no_pending`], but reads a small table of pending messages once, which is cheaper than a search for each record. Its size
/// includes deleted rows. With `unnest`, the planner expects few ids, and so always hashes them.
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

/// Returns a table of the group's records in the index, from the minute with a number on, unless that is NULL.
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
