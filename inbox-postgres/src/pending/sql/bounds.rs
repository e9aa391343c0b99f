//! Statements that find the [bounds](crate::pending::bounds) of a group, and the conditions with which others use them.

use super::fragments::{POSIX, by_id, previous, queue, ready, ticks, timestamp};
use super::placeholder::Placeholder;
use crate::connection::columns;
use crate::schema::catalog::{has_running_index, timeline};
use crate::schema::{Names, regclass};

/// A survey passes at most this many messages that wait behind another one.
const MAX_SKIPPED: u32 = 1_000;

/// So many of the oldest messages are counted by their ids, so that the bound for counts can pass dead letters.
pub(crate) const MAX_STRAGGLERS: usize = 1_000;

/// A few transactions are always open. A snapshot only counts if it needs one from before so many others.
pub(crate) const RECENT_TRANSACTIONS: i64 = 100;

/// The arguments in which a statement gets the bounds. Each is NULL if there is none.
pub(super) struct LowerBounds<'n> {
    names: &'n Names,
    waiting: Placeholder,
    running: Placeholder,
    positions: Placeholder,
}

impl<'n> LowerBounds<'n> {
    pub(super) const fn from_argument(names: &'n Names, first: Placeholder) -> Self {
        Self {
            names,
            waiting: first,
            running: first.next(),
            positions: first.next().next(),
        }
    }

    /// Returns an expression for the earliest due time in a state.
    pub(super) fn time(&self, state: &str) -> String {
        let bound = if state == "running" { self.running } else { self.waiting };
        format!("coalesce({}, '-infinity')", timestamp(&bound.to_string()))
    }

    /// Returns a condition that holds if there are no bounds.
    pub(super) fn is_absent(&self) -> String {
        format!("{} IS NULL", self.waiting)
    }

    /// Returns an expression for the lowest position of a key.
    pub(super) fn position(&self, key: &str) -> String {
        position(self.names, self.positions, key)
    }
}

/// The argument is a JSON object that has the positions under the name of a timeline. So a server that has lost commits, and
/// may assign the same positions again, finds none.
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
    /// Returns the timeline, and the id of the oldest transaction that a snapshot needs, if that is not a recent one.
    pub(crate) oldest_xid: String,
    /// Returns a [`server_row`].
    pub(crate) server: String,
    /// Returns a counter of the table's index entries that this transaction reads, or NULL if the server keeps none.
    pub(crate) entries_read: String,
    /// Takes the group, a time, and a limit of live rows. Reads the entries that takes and counts pass from that time on.
    pub(crate) scan_entries: String,
    /// Takes the group, and a time from which to look for its newest message. Returns a [`writers_row`].
    pub(crate) writers: String,
    /// Takes the group, the bounds, and a settled time. Returns the new bounds for waiting and for running messages.
    pub(crate) times: String,
    /// Takes the group, the bounds for positions, their timeline, the keys, and a settled position. Returns the new bounds.
    pub(crate) positions: String,
    /// Takes the group, the stragglers, the bound for counts, and a settled time. Returns the id and the time of the oldest
    /// messages before that time, and of one more than can be stragglers.
    pub(crate) oldest: String,
}

columns! { server_row {
    TIMELINE,
    /// As in the statement `oldest_xid`.
    OLDEST_XID,
    NEXT_TRANSACTION,
    NOW,
    HAS_RUNNING_INDEX,
} }

columns! { oldest_xid_row { TIMELINE, OLDEST_XID } }
columns! { times_row { WAITING, RUNNING } }

columns! { writers_row {
    NOW,
    NEWEST_POSITION,
    /// The transactions that may be writing messages, separated by spaces.
    WRITERS,
} }

/// The name of all prepared transactions among the writers.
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

/// Standbys and replication slots belong to no database. A standby itself gets no bounds, because it does not see who is
/// writing.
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
    let since = timestamp("$2");
    let [waiting, running] = ["waiting", "running"].map(|state| ready(pending, state, &since, "now()"));
    format!(
        "SELECT count(*) FROM ((SELECT 1 FROM {waiting} LIMIT $3) UNION ALL (SELECT 1 FROM {running} LIMIT $3) UNION ALL (
             SELECT 1 FROM {pending} WHERE consumer_group = $1 AND created_at >= {since} ORDER BY created_at LIMIT $3)) AS live"
    )
}

const COUNTED: &str = "p.event_id, p.state, p.available_at, p.created_at";

/// Returns a query for all messages of the group, given the stragglers `$2` and the bound for counts `$3`.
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

/// A message that waits behind another one can do so for days, and must not hold the bound back. The hand-over of its key
/// brings it forward.
fn times(names: &Names) -> String {
    let pending = &names.pending;
    let lowest = LowerBounds::from_argument(names, Placeholder::GROUP.next());
    let due = |state| ready(pending, state, &lowest.time(state), &timestamp("$5"));
    format!(
        "SELECT coalesce((SELECT {time} FROM (SELECT *, row_number() OVER () AS number FROM (
                 SELECT p.available_at, CASE WHEN p.ordering_key IS NOT NULL THEN ({previous}) END AS is_held_up
                 FROM {waiting} OFFSET 0) AS due) AS p WHERE is_held_up IS NOT TRUE OR number = {MAX_SKIPPED} LIMIT 1), $5),
             coalesce((SELECT {time} FROM {running} LIMIT 1), $5)",
        time = ticks("p.available_at"),
        previous = previous(
            pending,
            "q.state = 'waiting' OR q.available_at IS NULL",
            &lowest.position("p.ordering_key")
        ),
        waiting = due("waiting"),
        running = due("running"),
    )
}

/// An operator can put a dead or discarded message back into its queue, so the bound of its key stays in front of it.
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
