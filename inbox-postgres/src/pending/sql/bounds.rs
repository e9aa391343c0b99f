//! Statements that compute a group's [scan bounds](crate::pending::bounds), and the SQL fragments with which other
//! statements apply them.

use super::fragments::{POSIX, by_id, expired, previous, queue, ready, ticks, timestamp};
use super::lanes::Listing;
use super::placeholder::Placeholder;
use crate::connection::columns;
use crate::schema::catalog::{has_running_index, timeline};
use crate::schema::{Names, regclass};

/// Limits the search for the earliest due time that dequeues have to scan. The search skips at most this many messages
/// that can't run yet because an earlier message with their ordering key is ahead of them.
const MAX_SKIPPED: u32 = 1_000;

/// The maximum number of old messages (stragglers) that a count looks up by id. The count's index scan can then start
/// after them. Otherwise, one old dead letter would force it to scan all the deleted rows that follow.
pub(crate) const MAX_STRAGGLERS: usize = 1_000;

/// A snapshot only counts as old if its `xmin` is more than this many transactions in the past. Smaller ages are
/// normal, because a few recent transactions are always open.
pub(crate) const RECENT_TRANSACTIONS: i64 = 100;

/// The placeholders for the lower bounds at which a statement starts its index scans, to skip deleted rows. An argument
/// is NULL if its bound isn't set. The bounds for waiting messages are passed [with their lanes](Listing).
pub(super) struct LowerBounds<'n> {
    names: &'n Names,
    running: Placeholder,
    positions: Placeholder,
}

impl<'n> LowerBounds<'n> {
    pub(super) const fn from_argument(names: &'n Names, first: Placeholder) -> Self {
        Self {
            names,
            running: first,
            positions: first.next(),
        }
    }

    /// Returns a `FROM ... ORDER BY` fragment for the running messages `p` whose leases expire by `until`.
    pub(super) fn expired(&self, until: &str) -> String {
        expired(&self.names.pending, &self.running.to_string(), until)
    }

    /// Returns a condition that holds if there are no bounds.
    pub(super) fn is_absent(&self) -> String {
        format!("{} IS NULL", self.running)
    }

    /// Returns an expression for the lowest position (sequence number) to scan among the messages with ordering key
    /// `key`.
    pub(super) fn position(&self, key: &str) -> String {
        position(self.names, self.positions, key)
    }
}

/// Returns an expression for the lowest position (sequence number) to scan among the messages with ordering key `key`.
///
/// `argument` is JSON of the form `{timeline: {key: position}}`. The timeline is a string that changes whenever the
/// database may have lost commits, as in a failover. The server may then reuse low positions, which an old bound would
/// hide. We therefore only use the bounds that are stored under the server's current timeline.
pub(super) fn position(names: &Names, argument: Placeholder, key: &str) -> String {
    format!(
        "coalesce(((SELECT CASE WHEN {argument} IS NOT NULL THEN {argument}::jsonb -> {timeline} END) ->> {key})::bigint,
             '{lowest}')",
        timeline = timeline_of(names),
        lowest = i64::MIN,
    )
}

fn timeline_of(names: &Names) -> String {
    timeline(&regclass(&names.pending), &regclass(&names.table))
}

#[derive(Debug)]
pub(crate) struct BoundsSql {
    /// Returns two columns:
    ///
    /// - the timeline, a string that changes whenever the database may have lost commits
    /// - the oldest transaction id that holds back vacuum, or NULL if that id is recent
    pub(crate) oldest_xid: String,
    /// Returns a [`server_row`].
    pub(crate) server: String,
    /// Returns the server's count of the pending table's index entries that this transaction has read, or NULL if
    /// `track_counts` is off.
    pub(crate) entries_read: String,
    /// Scans the index ranges that dequeues and counts use. Running `entries_read` before and after shows how many
    /// entries these ranges have, including those of deleted rows.
    ///
    /// Arguments: the group, the [lanes](Listing::Many), the time to start at, and a limit on live rows.
    pub(crate) scan_entries: String,
    /// Lists the transactions that may be writing messages, and finds the position of the group's newest message.
    /// Returns a [`writers_row`]. Arguments: the group, and the earliest creation time to search for that message.
    pub(crate) writers: String,
    /// Returns the earliest due times that dequeues have to scan, as a [`times_row`]. Arguments:
    ///
    /// - the group
    /// - the [lanes](Listing::Many), with their current bounds
    /// - the other current [`LowerBounds`]
    /// - the maximum result, which is the time before which no open transaction can still commit a message
    pub(crate) times: String,
    /// Returns the lowest position (sequence number) that dequeues have to scan for each ordering key, as JSON.
    /// Arguments:
    ///
    /// - the group
    /// - the previous result
    /// - the database's timeline, which labels the result so that it is ignored after a failover or restore
    /// - the ordering keys
    /// - the maximum result, which is the position up to which no open transaction can still commit a message
    pub(crate) positions: String,
    /// Returns the id and creation time of the group's oldest messages, up to [`MAX_STRAGGLERS`] plus one. Arguments:
    ///
    /// - the group
    /// - the ids of the messages that were created before the scan's start
    /// - the creation time at which the scan starts
    /// - the creation time at which the scan ends (exclusive)
    pub(crate) oldest: String,
}

columns! { server_row {
    TIMELINE,
    /// The oldest transaction id that any snapshot still needs, or NULL if that id is recent.
    OLDEST_XID,
    NEXT_TRANSACTION,
    NOW,
    HAS_RUNNING_INDEX,
} }

columns! { oldest_xid_row { TIMELINE, OLDEST_XID } }
columns! { times_row {
    /// One time for each lane, separated by spaces.
    WAITING,
    RUNNING,
} }

columns! { writers_row {
    NOW,
    NEWEST_POSITION,
    /// The transactions that may be writing messages, separated by spaces.
    WRITERS,
} }

/// The name under which we list a prepared (two-phase) transaction among the transactions that may be writing messages.
/// All prepared transactions share this name.
pub(crate) const PREPARED: &str = "prepared";

impl BoundsSql {
    pub(super) fn new(names: &Names) -> Self {
        let pending = &names.pending;
        let relation = regclass(pending);
        let timeline = timeline_of(names);
        let oldest_xid = oldest_xid();
        let now = ticks("statement_timestamp()");
        Self {
            oldest_xid: format!("SELECT {timeline}, {oldest_xid}"),
            server: format!(
                "SELECT {timeline}, {oldest_xid}::bigint, txid_snapshot_xmax(txid_current_snapshot()), {now}, {has_index}::text",
                has_index = has_running_index(names),
            ),
            entries_read: format!(
                "SELECT sum(pg_stat_get_xact_tuples_returned(indexrelid))::bigint FROM pg_index
                 WHERE indrelid = {relation} AND current_setting('track_counts')::boolean"
            ),
            scan_entries: scan_entries(pending),
            writers: format!(
                "SELECT {now},
                     (SELECT position FROM {pending} WHERE consumer_group = $1 AND created_at >= coalesce({since}, '-infinity')
                      ORDER BY created_at DESC LIMIT 1),
                     (SELECT coalesce(string_agg(CASE WHEN pid IS NULL THEN '{PREPARED}' ELSE virtualtransaction END, ' '), '')
                      FROM pg_locks WHERE relation = {relation} AND mode = 'RowExclusiveLock'
                          AND database = (SELECT oid FROM pg_database WHERE datname = current_database()))",
                since = timestamp("$2"),
            ),
            times: times(names),
            positions: positions(names),
            oldest: format!(
                "SELECT event_id, {time} FROM ({stragglers} UNION ALL ({rest} AND p.created_at < {settled}
                     ORDER BY p.created_at LIMIT {limit})) AS p ORDER BY created_at LIMIT {limit}",
                time = ticks("created_at"),
                stragglers = stragglers(pending),
                rest = from_bound(pending),
                settled = timestamp("$4"),
                limit = MAX_STRAGGLERS + 1,
            ),
        }
    }
}

/// Returns an expression for the oldest transaction id that holds back vacuum, or NULL if it is recent.
///
/// Standbys and replication slots count too, although they belong to no database.
///
/// If we are connected to a standby, the result is always NULL, so that scans don't use lower bounds. Computing safe
/// bounds requires seeing the open write transactions, which a standby can't.
fn oldest_xid() -> String {
    format!(
        "(SELECT id::text FROM (
             SELECT unnest(ARRAY[backend_xmin, backend_xid]) AS id FROM pg_stat_activity
             WHERE datname IS NULL OR datname = current_database()
             UNION ALL SELECT slot.xmin FROM pg_replication_slots slot) AS needed
         WHERE age(id) > {RECENT_TRANSACTIONS} AND NOT pg_is_in_recovery() ORDER BY age(id) DESC LIMIT 1)"
    )
}

fn scan_entries(pending: &str) -> String {
    format!(
        "SELECT count(*) FROM ((
             SELECT 1 FROM (SELECT lane, $5 AS lowest FROM {asked}) AS asked, LATERAL (SELECT FROM {waiting} LIMIT $6) AS p LIMIT $6
         ) UNION ALL (SELECT 1 FROM {running} LIMIT $6) UNION ALL (
             SELECT 1 FROM {pending} WHERE consumer_group = $1 AND created_at >= {since} ORDER BY created_at LIMIT $6)) AS live",
        asked = Listing::Many.asked(),
        waiting = ready(pending, "now()"),
        running = expired(pending, "$5", "now()"),
        since = timestamp("$5"),
    )
}

const COUNTED: &str = "p.event_id, p.state, p.available_at, p.created_at";

/// Returns a query for all of the group's messages. To skip deleted rows, it only scans messages created at or after
/// `$3`. `$2` must list the ids of all older messages, which it looks up individually.
pub(super) fn all_messages(pending: &str) -> String {
    format!("{} UNION ALL {}", stragglers(pending), from_bound(pending))
}

fn stragglers(pending: &str) -> String {
    let by_id = by_id("SELECT unnest($2::uuid[])");
    let bound = timestamp("$3");
    format!("SELECT {COUNTED} FROM {pending} p, {by_id} AND (p.created_at < {bound}) IS TRUE")
}

fn from_bound(pending: &str) -> String {
    let bound = timestamp("$3");
    format!(
        "SELECT {COUNTED} FROM {pending} p WHERE p.consumer_group = $1 AND p.created_at >= coalesce({bound}, '-infinity')"
    )
}

/// Returns the query that finds the earliest due times that dequeues have to scan (the time bounds).
///
/// The query ignores messages that are queued behind another message with their ordering key. Such a message can wait
/// for days, and would keep the bound from advancing. When its turn comes, we raise its due time, which puts it above
/// the bound again.
fn times(names: &Names) -> String {
    let pending = &names.pending;
    let lowest = LowerBounds::from_argument(names, Placeholder::LANES.next());
    let settled = timestamp("$7");
    format!(
        "SELECT (SELECT string_agg(coalesce((SELECT {time} FROM (SELECT *, row_number() OVER () AS number FROM (
                 SELECT p.available_at, CASE WHEN p.ordering_key IS NOT NULL THEN ({previous}) END AS is_held_up
                 FROM {waiting} OFFSET 0) AS due) AS p WHERE is_held_up IS NOT TRUE OR p.number = {MAX_SKIPPED} LIMIT 1),
                 $7)::text, ' ' ORDER BY asked.number) FROM {asked}),
             coalesce((SELECT {time} FROM {running} LIMIT 1), $7)",
        asked = Listing::Many.asked(),
        time = ticks("p.available_at"),
        previous = previous(
            pending,
            "q.state = 'waiting' OR q.available_at IS NULL",
            &lowest.position("p.ordering_key")
        ),
        waiting = ready(pending, &settled),
        running = lowest.expired(&settled),
    )
}

/// Returns the query that finds, for each ordering key, the lowest position (sequence number) that dequeues have to
/// scan. Dead and discarded messages count too, because an operator can requeue them at their old position.
fn positions(names: &Names) -> String {
    let pending = &names.pending;
    format!(
        "SELECT jsonb_build_object($3::text, jsonb_object_agg(key, least($5,
             (SELECT q.position FROM {same_key} AND q.position >= {bound} ORDER BY q.ordering_key {POSIX}, q.position LIMIT 1),
             ((SELECT jsonb_object_agg(ordering_key, first) FROM (
                 SELECT ordering_key, min(position) AS first FROM (
                     SELECT ordering_key, position FROM {pending}
                     WHERE consumer_group = $1 AND state IN ('dead', 'discarded') ORDER BY state OFFSET 0) AS ended
                 WHERE ordering_key IS NOT NULL GROUP BY 1) AS firsts) ->> key)::bigint)))::text
         FROM unnest((SELECT $4::text[])) AS asked (key)",
        same_key = queue(pending, "= asked.key"),
        bound = position(names, Placeholder::GROUP.next(), "asked.key"),
    )
}
