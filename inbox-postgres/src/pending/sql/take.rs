//! Statements that find and lease due messages, at a cost that does not depend on the size of the backlog.
//!
//! # Skipping long queues
//!
//! Among messages with the same ordering key, only the first can run. The `take` statement checks for an earlier
//! message itself, and that check alone guarantees the order.
//!
//! But if a key has a long queue, every dequeue would scan all of it. We therefore set the `is_behind` flag (the
//! *hint*) on the later messages. That removes them from the `ready` index, which dequeues scan. A flagged message at
//! the head of its queue would never run, so we maintain this invariant:
//!
//! **A message is flagged only while an earlier message with its key is waiting.**
//!
//! Suppose that A, B and C have the same key and are waiting, in that order. B and C may then be flagged. We call A
//! their *witness*.
//!
//! # Setting the flag
//!
//! We only flag B while nobody else can change A:
//!
//! - A batch insert flags B if it also inserts A, which other transactions can't see yet.
//! - `set_hints` locks A and checks that it is unchanged.
//!
//! # Clearing the flag
//!
//! A stops waiting when it is dequeued or discarded. Both operations lock A, and then *hand over* the key by clearing
//! B's flag. B becomes the witness for C. The handover is **a later statement** at READ COMMITTED, so it sees any flag
//! that was set before A was locked.
//!
//! - For a dequeue, that statement is `hand_over` (called `give_way` in an SQL comment). It runs before the caller gets
//!   the lease on A, and undoes the lease if it can't clear the flag. If the process crashes before the handover,
//!   nobody can finish A, so A is dequeued again and the handover is repeated.
//! - A discard keeps B locked until it commits. Other transactions still see A as waiting, and could otherwise flag B
//!   again.
//!
//! A handover also raises B's due time to at least that of the first message in the dequeue. While B waits behind A,
//! the scan [`Bounds`] can therefore advance past B's old due time without losing B. If B is in another lane, whose bound
//! can be far ahead, B's due time is raised to the present instead.
//!
//! Old data and manual `DELETE`s can break the invariant. `sweep` clears the stale flags.
//!
//! # Application and handler transactions
//!
//! Inserting or finishing a message neither reads nor locks other messages with its key. The isolation level and commit
//! time of such a transaction therefore don't matter, and it never waits for these messages. A message that is inserted
//! without the flag is in the `ready` index, where the next dequeue finds it.
//!
//! [`Bounds`]: crate::pending::bounds::Bounds

use super::bounds::{LowerBounds, position};
use super::fragments::{
    CLOCK, COLUMNS, IS_RUNNING, POSIX, bring_forward, by_id, clear_hints, has_id, next_token, next_waiting, previous,
    queue, ready, running, ticks, timestamp, update_unlocked,
};
use super::lanes::{Listing, last_named};
use super::messages::LEASES;
use super::placeholder::Placeholder;
use super::signatures::{HandOverPlaceholders, HintsPlaceholders, TakePlaceholders, WithoutKeysPlaceholders};
use crate::schema::{Names, regclass};
use crate::transaction::HAS_STANDBYS;

/// The dequeue statements. `$1` is always the group. [`signatures`](super::signatures) defines the other arguments and
/// the result rows.
#[derive(Debug)]
pub(crate) struct TakeSql {
    pub(crate) one_lane: LaneScans,
    pub(crate) many_lanes: LaneScans,
    /// The general dequeue, which handles ordering keys. It leases either interrupted messages, or waiting messages of
    /// one lane. Arguments: the lane, `TakeArguments`, then the [`LowerBounds`] at which its index scans start. Returns a
    /// `take_row` per leased message.
    pub(crate) take: String,
    /// Like [`LaneScans::waiting_without_keys`], but dequeues running messages whose lease has expired. It ignores its
    /// arguments for the lanes.
    pub(crate) interrupted_without_keys: String,
    /// Sets `is_behind` on messages that queue behind a waiting message with their ordering key, so that later dequeues
    /// don't scan them. Arguments: the lane, `HintsArguments`, then the [`LowerBounds`]. Returns the number of messages
    /// flagged.
    pub(crate) set_hints: String,
    /// Runs after a dequeue, and makes the next message of each leased ordering key visible to later dequeues. If
    /// another transaction is using a key, undoes the new leases for that key instead, and returns the key.
    ///
    /// Arguments: the new leases' ids and tokens, then `HandOverArguments`.
    pub(crate) hand_over: String,
    /// Like `hand_over`, but avoids scanning deleted rows. Its extra argument is the lowest position to scan for each
    /// ordering key. Requires the `running` index.
    pub(crate) hand_over_within_bounds: String,
    /// Repairs stuck messages, which are first in line for their ordering key but still hidden from dequeues by the
    /// `is_behind` flag. Arguments: the key to start at, and the number of keys to check. Returns a `sweep_row`.
    pub(crate) sweep: String,
}

/// The statements that can scan several lanes at once. Their first arguments are the group and the [lanes](Listing).
#[derive(Debug)]
pub(crate) struct LaneScans {
    /// Cheaply checks whether any message is due. Further argument: the earliest lease expiry to scan. Returns a
    /// `probe_row`.
    pub(crate) probe: String,
    /// Returns a row if a waiting message is due and not locked by another transaction.
    pub(crate) any_unlocked: String,
    /// A cheaper dequeue of waiting messages. It leases nothing if the group has ordering keys, the batch exceeds the
    /// byte limit, or a running message's lease has expired.
    ///
    /// Further arguments: `WithoutKeysArguments`, then the earliest lease expiry to scan. Returns a `without_keys_row`
    /// per leased message.
    pub(crate) waiting_without_keys: String,
}

impl LaneScans {
    fn new(names: &Names, listing: Listing) -> Self {
        let pending = &names.pending;
        let lowest = LowerBounds::from_argument(names, WithoutKeysPlaceholders::ALL.bounds);
        // The server runs the subquery lane by lane, and stops at the outer `LIMIT`. Sorting the result would make it
        // lock every lane's quota.
        let unlocked = format!(
            "SELECT due.* FROM {asked}, LATERAL ({lockable} FROM {ready} LIMIT asked.quota FOR UPDATE SKIP LOCKED) AS due",
            asked = listing.asked(),
            lockable = lockable(),
            ready = ready(pending, "now()"),
        );
        let obstacles = format!("{}, {}", has_keys(pending, &lowest), is_any(&lowest.expired("now()")));
        let due = format!("{unlocked} LIMIT {}", WithoutKeysPlaceholders::ALL.limit);
        Self {
            probe: probe(
                pending,
                listing,
                &LowerBounds::from_argument(names, Placeholder::LANES.next()),
            ),
            any_unlocked: format!("SELECT bytes::bigint FROM ({unlocked} LIMIT 1) AS first"),
            waiting_without_keys: take_without_keys(pending, &due, &obstacles, &lowest),
        }
    }
}

impl TakeSql {
    pub(super) fn new(names: &Names) -> Self {
        let pending = &names.pending;
        let lowest = |argument| LowerBounds::from_argument(names, argument);
        Self {
            one_lane: LaneScans::new(names, Listing::One),
            many_lanes: LaneScans::new(names, Listing::Many),
            take: take(pending, &lowest(TakePlaceholders::ALL.bounds)),
            interrupted_without_keys: interrupted_without_keys(pending, &lowest(WithoutKeysPlaceholders::ALL.bounds)),
            set_hints: set_hints(pending, &lowest(HintsPlaceholders::ALL.bounds)),
            hand_over: hand_over(pending, &running_among_all(pending)),
            hand_over_within_bounds: hand_over(pending, &running_by_key(names)),
            sweep: sweep(pending),
        }
    }
}

/// A message's size for the dequeue's byte limit: its payload, plus whatever its headers and error add beyond 8 KiB.
/// The error is included because older versions stored errors of any length.
const BYTES: &str = "octet_length(payload) + greatest(octet_length(headers) + octet_length(error) - 8192, 0)";

/// The columns needed to decide whether to lease a message. `place` is the row's `ctid`, and `bytes` comes from
/// `octet_length`, which doesn't load the payload.
const CANDIDATE_COLUMNS: &str = "place, event_id, ordering_key, position, state, lane, bytes";

/// Returns a query for the messages `p` in the `FROM ... ORDER BY` fragment `due`. Each row has the
/// [`CANDIDATE_COLUMNS`], and the state of the preceding message with the same ordering key.
fn candidates(pending: &str, due: &str, lowest: &LowerBounds<'_>) -> String {
    format!(
        "SELECT p.ctid AS place, p.event_id, p.ordering_key, p.position, p.state, p.lane, {BYTES} AS bytes,
             p.available_at, CASE WHEN p.ordering_key IS NOT NULL THEN ({previous}) END AS state_in_front
         FROM {due}",
        previous = previous(pending, "q.state", &lowest.position("p.ordering_key")),
    )
}

/// Returns the [`candidates`] query for the first `limit` due messages in the statement's only lane.
fn candidates_in_lane(pending: &str, limit: Placeholder, lowest: &LowerBounds<'_>) -> String {
    let due = format!("{}, {} LIMIT {limit}", Listing::One.asked(), ready(pending, "now()"));
    candidates(pending, &due, lowest)
}

/// Returns the `SELECT` list for the messages `p` that a dequeue without ordering keys locks.
fn lockable() -> String {
    format!("SELECT p.ctid AS place, p.ordering_key, {BYTES} AS bytes")
}

/// Returns an expression that tries to lock the row at `ctid` if `condition` holds. It is true if the lock was acquired
/// and the row hasn't changed since the statement's snapshot. An update would have given the row a different `ctid`.
fn lock_if(pending: &str, condition: &str, ctid: &str) -> String {
    format!(
        "CASE WHEN {condition} THEN {ctid} = (
             SELECT locked.ctid FROM {pending} locked WHERE locked.ctid = {ctid} FOR UPDATE SKIP LOCKED) END"
    )
}

/// Returns a query for the next waiting message of each ordering key that was just leased. `last_leased` is a `FROM`
/// item `p` with each key's last leased message.
///
/// The query only returns messages that later dequeues could miss. Such a message is either hidden by its `is_behind`
/// flag, or possibly due earlier than where their scans start. Those in `lane` start no later than `time`, and those in
/// other lanes no later than now.
fn successors_behind(pending: &str, last_leased: &str, lane: Placeholder, time: &str) -> String {
    let next = next_waiting(pending, "true");
    format!(
        "SELECT next.event_id, next.is_behind, next.lane, p.ordering_key FROM {last_leased}, LATERAL ({next}) AS next
         WHERE next.is_behind OR next.available_at < CASE WHEN next.lane = {lane} THEN {time} ELSE clock_timestamp() END"
    )
}

/// Returns an expression that is true if the `FROM` fragment `messages` has a row, and NULL otherwise.
fn is_any(messages: &str) -> String {
    format!("(SELECT true FROM {messages} LIMIT 1)")
}

/// Returns an expression that is true if a waiting or running message has an ordering key, and NULL otherwise.
///
/// If `lowest` is set, the table has many deleted rows, and this search would have to scan past them. The expression
/// then skips the search and is NULL.
fn has_keys(pending: &str, lowest: &LowerBounds<'_>) -> String {
    let keyed = queue(pending, ">= ''");
    let is_cheap = lowest.is_absent();
    format!(
        "CASE WHEN {is_cheap} THEN (SELECT true FROM {keyed} ORDER BY q.ordering_key {POSIX}, q.position LIMIT 1) END"
    )
}

/// Returns a `text` expression that says whether a named lane has waiting messages. Like [`has_keys`], it skips the
/// search if `lowest` is set, and is then false.
fn has_named_lanes(pending: &str, lowest: &LowerBounds<'_>) -> String {
    let last = last_named(pending, "true");
    format!("(CASE WHEN {} THEN {last} END IS NOT NULL)::text", lowest.is_absent())
}

fn probe(pending: &str, listing: Listing, lowest: &LowerBounds<'_>) -> String {
    format!(
        "SELECT ({interrupted} IS TRUE)::text,
             (SELECT coalesce(string_agg(number::text, ' '), '') FROM {asked} WHERE {is_due}),
             ({has_keys} IS TRUE)::text, {has_named_lanes}",
        interrupted = is_any(&lowest.expired("now()")),
        asked = listing.asked(),
        is_due = is_any(&ready(pending, "now()")),
        has_keys = has_keys(pending, lowest),
        has_named_lanes = has_named_lanes(pending, lowest),
    )
}

fn take(pending: &str, lowest: &LowerBounds<'_>) -> String {
    const FIRST_DUE_AT: &str = "(SELECT time FROM front)";
    let TakePlaceholders {
        limit,
        per_key,
        lease_micros,
        skipped_keys,
        max_bytes,
        scan_limit,
        ..
    } = TakePlaceholders::ALL;
    let lane = Placeholder::GROUP.next();
    let quota = lane.next();
    let can_run = format!("ordering_key IS NULL OR (state_in_front IS NULL AND ordering_key <> ALL ({skipped_keys}))");
    let lock_head = lock_if(pending, &can_run, "seen.place");
    let lock_follower = lock_if(
        pending,
        "q.available_at <= now() AND q.state = p.state AND q.lane = p.lane",
        "q.ctid",
    );
    let successors = successors_behind(
        pending,
        "(SELECT ordering_key, max(position) AS position FROM chosen WHERE ordering_key IS NOT NULL GROUP BY 1) p",
        lane,
        FIRST_DUE_AT,
    );
    format!(
        "WITH interrupted AS MATERIALIZED (
             SELECT {CANDIDATE_COLUMNS} FROM ({running} OFFSET 0) AS seen WHERE {lock_head} LIMIT {limit}
         ), room AS MATERIALIZED (
             SELECT CASE count(*) WHEN 0 THEN least({limit}, {quota}) ELSE 0 END AS room,
                 CASE count(*) WHEN 0 THEN least({limit}, {quota}) ELSE {limit} END AS total FROM interrupted
         ), seen AS MATERIALIZED (
             -- The server only reads as many of these as the other queries ask for.
             SELECT *, row_number() OVER () AS number FROM ({waiting}) AS due
         ), heads AS MATERIALIZED (
             SELECT {CANDIDATE_COLUMNS}, available_at, number FROM seen WHERE {lock_head} LIMIT (SELECT room FROM room)
         ), firsts AS MATERIALIZED (
             SELECT {CANDIDATE_COLUMNS} FROM interrupted UNION ALL SELECT {CANDIDATE_COLUMNS} FROM heads
         ), followers AS (
             -- The keys share what is left of the limit. Each stops at its first message that is locked or not due.
             SELECT follower.* FROM firsts p, LATERAL (
                 SELECT *, bool_and(is_ours) OVER (ORDER BY position ROWS UNBOUNDED PRECEDING) AS has_no_gap FROM (
                     SELECT q.ctid AS place, q.event_id, q.ordering_key, q.position, q.state, q.lane,
                         {BYTES} AS bytes, {lock_follower} IS TRUE AS is_ours
                     FROM {same_key} AND q.position > p.position ORDER BY q.position LIMIT {per_key} - 1) AS queued
             ) AS follower
             WHERE p.ordering_key IS NOT NULL AND follower.has_no_gap
             LIMIT (SELECT total FROM room) - (SELECT count(*) FROM firsts)
         ), chosen AS MATERIALIZED (
             SELECT {CANDIDATE_COLUMNS} FROM (
                 SELECT *, sum(bytes) OVER (ROWS UNBOUNDED PRECEDING) - bytes AS bytes_before
                 FROM (SELECT {CANDIDATE_COLUMNS} FROM firsts UNION ALL SELECT {CANDIDATE_COLUMNS} FROM followers) AS candidates) AS summed
             WHERE bytes_before < {max_bytes}
         ), front AS MATERIALIZED (
             -- After interrupted messages alone, the hand-over is done, unless a bound has passed the next one in a crash.
             SELECT coalesce(min(available_at), (
                 SELECT clock_timestamp() FROM chosen WHERE state = 'waiting' OR NOT {is_unbounded} LIMIT 1)) AS time FROM heads
         ), cleared AS (
             -- This usually leaves `give_way` nothing to write, so that its commit does not wait for the disk.
             {clear}
         ), taken AS (
             {lease}, CASE WHEN p.event_id IN (SELECT event_id FROM chosen WHERE state = 'running')
                 THEN 'running' ELSE 'waiting' END
         ), summary AS MATERIALIZED (
             SELECT count(*) AS looked_at, count(*) FILTER (
                     WHERE state_in_front = 'waiting' AND event_id NOT IN (SELECT event_id FROM chosen)) AS unhinted,
                 pg_relation_size({relation}), {first_due_at} AS front, {has_named_lanes}
             FROM (SELECT event_id, state_in_front FROM seen LIMIT (
                 SELECT CASE WHEN count(*) = (SELECT room FROM room) THEN coalesce(max(number), 0) END FROM heads)) AS read
         )
         SELECT taken.*, summary.* FROM summary LEFT JOIN taken ON true",
        running = candidates(pending, &lowest.expired("now()"), lowest),
        has_named_lanes = has_named_lanes(pending, lowest),
        waiting = candidates_in_lane(pending, scan_limit, lowest),
        first_due_at = ticks(FIRST_DUE_AT), is_unbounded = lowest.is_absent(),
        same_key = queue(pending, "= p.ordering_key"),
        clear = update_unlocked(pending, &bring_forward(FIRST_DUE_AT), &by_id(&format!("SELECT event_id FROM ({successors}) AS successors WHERE lane = {lane}"))),
        lease = lease(pending, lease_micros, "SELECT place FROM chosen"),
        relation = regclass(pending),
    )
}

fn interrupted_without_keys(pending: &str, lowest: &LowerBounds<'_>) -> String {
    let due = format!(
        "{} FROM {} LIMIT {} FOR UPDATE SKIP LOCKED",
        lockable(),
        lowest.expired("now()"),
        WithoutKeysPlaceholders::ALL.limit
    );
    take_without_keys(pending, &due, &has_keys(pending, lowest), lowest)
}

/// Returns a dequeue statement for groups without ordering keys. The query `due` locks the messages to lease.
///
/// `obstacles` is a comma-separated list of SQL checks, such as "some message has an ordering key". The statement
/// leases nothing unless they are all NULL.
///
/// After locking its rows, the statement checks that none has an ordering key. A concurrent update may have added one
/// since the statement began.
fn take_without_keys(pending: &str, due: &str, obstacles: &str, lowest: &LowerBounds<'_>) -> String {
    let WithoutKeysPlaceholders {
        lease_micros,
        max_bytes,
        ..
    } = WithoutKeysPlaceholders::ALL;
    let ctids = format!(
        "SELECT place FROM due WHERE CASE WHEN coalesce({obstacles}) IS NULL
             THEN (SELECT count(ordering_key) = 0 AND sum(bytes) <= {max_bytes} FROM due) END"
    );
    format!(
        "WITH due AS MATERIALIZED ({due}) {lease}, (SELECT pg_relation_size({relation})), {has_named_lanes}",
        has_named_lanes = has_named_lanes(pending, lowest),
        lease = lease(pending, lease_micros, &ctids),
        relation = regclass(pending),
    )
}

/// Returns a statement that leases the already locked rows at `ctids`, and returns a `leased_row` for each.
///
/// The statement reads the clock once for all rows. It already holds all its locks by then, so no lock wait can make
/// that time outdated.
fn lease(pending: &str, micros: Placeholder, ctids: &str) -> String {
    let token = next_token(&format!("(SELECT {CLOCK})"));
    format!(
        "UPDATE {pending} p SET state = 'running', token = {token},
             available_at = (SELECT clock_timestamp() + {micros} * interval '1 microsecond'), is_behind = false
         WHERE p.ctid = ANY (ARRAY({ctids})) RETURNING {COLUMNS}, p.headers, p.payload, p.position,
             {HAS_STANDBYS}"
    )
}

/// Returns the statement that sets `is_behind` on due messages that queue behind a waiting message with their ordering
/// key. Later dequeues don't scan flagged messages.
///
/// For each key, the statement first locks that earlier message (the `witness`). Otherwise, the witness could be
/// dequeued before our flags are visible, and nobody would clear them. The witness is the predecessor of the key's
/// first scanned message if that predecessor is waiting, and otherwise the first scanned message itself.
fn set_hints(pending: &str, lowest: &LowerBounds<'_>) -> String {
    let HintsPlaceholders { scan_limit, .. } = HintsPlaceholders::ALL;
    format!(
        "WITH seen AS MATERIALIZED (SELECT place, ordering_key, position FROM ({waiting}) AS due), keys AS MATERIALIZED (
             SELECT p.ordering_key, p.places, CASE WHEN front.state = 'waiting' THEN front.place ELSE p.places[1] END AS witness
             FROM (SELECT ordering_key, min(position) AS position, array_agg(place ORDER BY position) AS places
                   FROM seen WHERE ordering_key IS NOT NULL GROUP BY 1) p
             LEFT JOIN LATERAL ({previous}) AS front ON true
         ), behind AS MATERIALIZED (
             SELECT unnest(array_remove(places, witness)) AS place FROM keys WHERE {lock_witness}
         ), hinted AS (
             UPDATE {pending} SET is_behind = true WHERE ctid = ANY (ARRAY(SELECT place FROM behind WHERE {lock_behind}))
             RETURNING 1
         )
         SELECT count(*) FROM hinted",
        waiting = candidates_in_lane(pending, scan_limit, lowest),
        previous = previous(pending, "q.ctid AS place, q.state", &lowest.position("p.ordering_key")),
        lock_witness = lock_if(pending, "places <> ARRAY[witness]", "keys.witness"),
        lock_behind = lock_if(pending, "true", "behind.place"),
    )
}

/// Returns a query for the running messages that share an ordering key with the new leases. It scans all of the group's
/// running messages, which are few.
fn running_among_all(pending: &str) -> String {
    let HandOverPlaceholders { keys, .. } = HandOverPlaceholders::ALL;
    format!(
        "SELECT p.event_id, p.ordering_key, p.token FROM {}
             AND (p.ordering_key IN (SELECT unnest({keys}))) IS TRUE",
        running(pending)
    )
}

/// Like [`running_among_all`], but looks up each ordering key in the `running` index, starting at the key's lowest live
/// position.
///
/// We use this while deleted rows can't be vacuumed, which makes scanning all running messages slow. Starting that scan
/// at a later due time wouldn't help. A running message's due time is its lease expiry, which is usually still in the
/// future when the message is deleted.
fn running_by_key(names: &Names) -> String {
    let HandOverPlaceholders { keys, bounds, .. } = HandOverPlaceholders::ALL;
    format!(
        "SELECT p.* FROM unnest((SELECT {keys}::text[])) AS asked (key), LATERAL (
             SELECT event_id, ordering_key, token FROM {pending}
             WHERE consumer_group {POSIX} = $1 AND ordering_key {POSIX} = asked.key AND position >= {lowest}
                 AND {IS_RUNNING} AND is_behind IS NOT TRUE OFFSET 0) AS p",
        pending = names.pending,
        lowest = position(names, bounds, "asked.key"),
    )
}

/// Returns the statement that runs after a dequeue, and makes the next message of each leased ordering key visible to
/// later dequeues.
///
/// The statement undoes the new leases of a *busy* key, and returns that key. A key is busy in two cases:
///
/// - Another consumer is working on one of the key's messages. That message's lease hasn't expired, or its row is
///   locked.
/// - The key's next message is locked, so we can't update it, and later dequeues could miss it without the update. The
///   message is either flagged `is_behind`, or may be due earlier than where their scans start.
///
/// If another message with a leased key has an expired lease, the statement revokes it by setting its token to 0.
fn hand_over(pending: &str, running: &str) -> String {
    let HandOverPlaceholders {
        keys,
        last_positions,
        interrupted,
        lane,
        first_due_at,
        has_bounds,
        ..
    } = HandOverPlaceholders::ALL;
    let other_leases = by_id("SELECT event_id FROM rivals");
    let expired = format!("{other_leases} AND (p.state = 'running' AND p.available_at <= now()) IS TRUE");
    let revoke = update_unlocked(pending, "token = 0", &expired);
    format!(
        "WITH rivals AS MATERIALIZED (
             SELECT event_id, ordering_key FROM ({running}) AS running
             WHERE token <> 0 AND event_id NOT IN (SELECT unnest({leased_ids}::uuid[]))
         ), revoked AS (
             {revoke} RETURNING p.event_id
         ), successors AS MATERIALIZED ({successors}), cleared AS ({clear} RETURNING p.event_id), busy AS MATERIALIZED (
             SELECT ordering_key FROM rivals WHERE event_id NOT IN (SELECT event_id FROM revoked)
             UNION SELECT ordering_key FROM successors WHERE (is_behind OR {has_bounds} = 1) AND event_id NOT IN (SELECT event_id FROM cleared)
         ), undone AS (
             UPDATE {pending} p SET token = 0, available_at = clock_timestamp(),
                 state = CASE WHEN p.event_id = ANY ({interrupted}::uuid[]) THEN 'running' ELSE 'waiting' END
             FROM {LEASES} WHERE EXISTS (SELECT FROM busy) AND {has_leased_id}
                 AND (p.token = lease.token AND p.ordering_key IN (SELECT ordering_key FROM busy)) IS TRUE
         )
         SELECT ordering_key FROM busy",
        leased_ids = Placeholder::LEASED_IDS,
        has_leased_id = has_id("lease.event_id"),
        successors = successors_behind(
            pending,
            &format!("(SELECT unnest({keys}::text[]) COLLATE \"C\" AS ordering_key, unnest({last_positions}::bigint[]) AS position) p"),
            lane,
            &timestamp(&first_due_at.to_string()),
        ),
        // Make the next message due no earlier than now. `first_due_at` isn't enough, because other dequeues may
        // already be starting their scans after that time.
        clear = update_unlocked(
            pending,
            &bring_forward("clock_timestamp()"),
            &by_id("SELECT event_id FROM successors")
        ),
    )
}

/// Returns the statement that clears a leftover `is_behind` flag from the first message of each ordering key. The flag
/// would hide that message from dequeues forever. The statement jumps from key to key with one index lookup each.
fn sweep(pending: &str) -> String {
    let first_where = |comparison| {
        format!(
            "SELECT q.ordering_key, q.event_id, q.is_behind FROM {} ORDER BY q.ordering_key {POSIX}, q.position LIMIT 1",
            queue(pending, comparison)
        )
    };
    format!(
        "WITH RECURSIVE heads AS (
             SELECT 1 AS number, * FROM ({start}) AS head
             UNION ALL SELECT number + 1, head.* FROM heads, LATERAL ({next}) AS head WHERE number < $3
         ), cleared AS ({clear} RETURNING 1)
         SELECT (SELECT ordering_key FROM heads WHERE number = $3), (SELECT count(*) FROM cleared)",
        start = first_where(">= $2"),
        next = first_where("> heads.ordering_key"),
        clear = clear_hints(pending, "SELECT event_id FROM heads WHERE is_behind"),
    )
}
