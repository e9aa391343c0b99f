-- The fragments that the statements in this directory share. `loader.rs` describes the syntax.
--
-- In all statements, `p` is a pending message, and `q` is a message in the queue of an ordering key. Arguments and
-- results give times and durations in microseconds, and times count from the Unix epoch. Drivers need only support
-- `uuid[]` and `text[]`, so arrays of numbers arrive as text.
--
-- # Steering the planner
--
-- The pending table can grow a thousandfold between two runs of ANALYZE, and a prepared statement keeps its plan. Every
-- statement must therefore get the right index from the statistics of an empty table. Statements in an application's
-- or a handler's transaction cannot change planner settings either. These idioms recur:
--
-- - `COLLATE "POSIX"` sorts like "C", but only the indexes that dequeues scan are built with it. A comparison with this
--   collation can use no other index.
-- - `(condition) IS TRUE` hides a condition from join planning, and from all indexes but one that is defined with that
--   same text.
-- - `(SELECT :array)` hides the array's length, so that one plan serves all calls.
-- - `OFFSET 0` keeps a subquery from being merged into the outer query, so its rows arrive in the order of its index.
-- - `{expect_few}`, `{has_id(id)}` and `{try_lock(place)}` are explained below.

-- Cuts off nothing. The planner cannot see that, expects a single row, and so joins by looking up each row.
-- PostgreSQL 18 would otherwise scan a whole index.
-- name: expect_few
LIMIT (SELECT NULL::bigint)

-- Matches `p` to the group's message with this id, and forces a lookup by primary key. On a table that it believes to be
-- empty, the planner would as soon scan the `list` index, on (group, `created_at`, id).
--
-- - The `created_at` condition is always true, and only makes that index look more expensive. It mentions the id, so
--   that a join cannot start from that index.
-- - With `=` instead of `= ANY`, the planner could drop the `created_at` condition, or scan the whole primary key.
-- name: has_id(id)
p.event_id = ANY (ARRAY[{id}]) AND (p.consumer_group = :group) IS TRUE
    AND p.created_at <= ANY (ARRAY['infinity', now(), CASE WHEN {id} IS NOT NULL THEN now() END])

-- A `FROM` item and a `WHERE` clause that join `p` to the ids that a query returns.
-- name: by_id(query)
(SELECT unnest(ARRAY({query})) {expect_few}) AS wanted (id) WHERE {has_id(wanted.id)}

-- Locks the row with the `ctid` `place`. True if nobody holds that row, and nobody has changed it since the statement
-- began, which would have given it another `ctid`. Use it as `CASE WHEN condition THEN {try_lock(place)} END`, because
-- `AND` could lock before it checks the condition. A row that has changed can end up locked although the result is false.
--
-- A `ctid` is only fast where sequential scans are disabled, as in the store's own transactions.
-- name: try_lock(place)
{place} = (SELECT locked.ctid FROM {pending} locked WHERE locked.ctid = {place} FOR UPDATE SKIP LOCKED)

-- # The indexes
--
-- A partial index is only used if these conditions match its definition in `upkeep/sql/indexes.rs`.

-- The `ready` index, on (group, lane, `available_at`). `ordering.sql` explains `is_behind`.
-- name: is_ready
p.consumer_group COLLATE "POSIX" = :group AND p.state COLLATE "POSIX" = 'waiting' AND NOT p.is_behind

-- The `expiry` index, on (group, `available_at`). A running message's `available_at` is when its lease expires.
-- name: is_running
p.consumer_group COLLATE "POSIX" = :group AND p.state COLLATE "POSIX" = 'running' AND NOT p.is_behind

-- The `queued` index, on (group, ordering key, position). The negation matches no other partial index.
-- name: is_queued
q.consumer_group COLLATE "POSIX" = :group AND q.state NOT IN ('dead', 'discarded', 'leased')

-- Matches `q` to the waiting and running messages with this ordering key.
-- name: is_queued_for(key)
{is_queued} AND q.ordering_key COLLATE "POSIX" = {key}

-- # Scan bounds
--
-- A *floor* is where an index scan starts, so that it skips deleted rows that cannot be vacuumed yet. It is NULL unless
-- the group has scan bounds (see `bounds.sql`).

-- The waiting messages of the lane `asked`, in due order.
-- name: due_in_lane(until)
{pending} p WHERE {is_ready} AND p.lane COLLATE "POSIX" = asked.lane
    AND p.available_at >= {floor(asked.floor)} AND p.available_at <= {until} ORDER BY p.available_at

-- The running messages of all lanes whose leases expire by `until`, in that order.
-- name: expired(until)
{pending} p WHERE {is_running}
    AND p.available_at >= {floor(:lease_floor)} AND p.available_at <= {until} ORDER BY p.available_at

-- name: floor(micros)
coalesce({time({micros})}, '-infinity')

-- The lowest position to scan for an ordering key. `:key_floors` is JSON of the form `{timeline: {key: position}}`.
-- After a failover, the server may reuse low positions, so only the floors of its current timeline count.
-- name: key_floor(key)
coalesce(((SELECT CASE WHEN :key_floors IS NOT NULL THEN :key_floors::jsonb -> {timeline} END) ->> {key})::bigint,
    '-9223372036854775808')

-- The message `q` that directly precedes `p` with the same ordering key.
-- name: predecessor
{pending} q WHERE {is_queued_for(p.ordering_key)}
    AND q.position >= {key_floor(p.ordering_key)} AND q.position < p.position ORDER BY q.position DESC LIMIT 1

-- The first waiting message `q` after `p` with the same ordering key.
-- name: successor
{pending} q WHERE {is_queued_for(p.ordering_key)}
    AND q.position > p.position AND (q.state = 'waiting') IS TRUE ORDER BY q.position LIMIT 1

-- # Lanes

-- One lane, as scalars. Most dequeues list only the default lane, and arrays would make them 8% slower.
-- name: one_lane
(SELECT :lane::text, :quota::bigint, :lane_floor::bigint, 1) AS asked (lane, quota, floor, number)

-- name: many_lanes
(SELECT lane, quota::bigint, nullif(floor, '')::bigint, number
    FROM unnest((SELECT :lanes::text[]), (SELECT :quotas::text[]), (SELECT :lane_floors::text[]))
        WITH ORDINALITY AS given (lane, quota, floor, number)) AS asked (lane, quota, floor, number)

-- The last named lane that has waiting messages and satisfies `condition`, or NULL. The scan runs backward, because the
-- index entries of deleted messages collect at the front of each lane.
-- name: last_named_lane(condition)
(SELECT p.lane FROM {pending} p
    WHERE {is_ready} AND p.lane COLLATE "POSIX" > '' AND {condition} AND p.available_at IS NOT NULL
    ORDER BY p.lane COLLATE "POSIX" DESC LIMIT 1)

-- # Leases

-- name: leases
(SELECT * FROM unnest((SELECT :ids::uuid[]), (SELECT :tokens::bigint[])) {expect_few}) AS lease (event_id, token)

-- Matches `p` to `lease`, if that is still its current lease. The lease may have expired.
-- name: has_lease
{has_id(lease.event_id)} AND (p.token = lease.token AND p.state IN ('running', 'leased')) IS TRUE

-- # Columns

-- A message's columns, except for its headers and payload. `date_part` is faster than `extract`, and its float is exact
-- to the microsecond until the year 2100.
-- name: message_columns
p.event_id, p.state, p.attempts, p.token, p.message_id, p.error, p.subject, p.origin, p.ordering_key, p.lane, p.notes,
    {micros(p.published_at)}, (date_part('epoch', p.created_at) * 1000000)::bigint,
    (date_part('epoch', p.available_at) * 1000000)::bigint

-- The state that operators see. A dead letter that blocks its ordering key keeps its place in the key's queue: it is
-- stored as waiting or running, but without a due time.
-- name: shown_state
CASE WHEN p.state IN ('waiting', 'running') AND p.available_at IS NULL THEN 'dead' ELSE p.state END

-- Assignments that let dequeues find `p` once it is next in line for its ordering key. Their scans may no longer reach
-- a due time before `earliest`. A dead letter's due time stays NULL.
-- name: reveal(earliest)
is_behind = false, available_at = CASE WHEN p.available_at < {earliest} THEN {earliest} ELSE p.available_at END

-- An upsert clause that overwrites the existing row `p` with the new message.
-- name: or_replace
ON CONFLICT (event_id, consumer_group) DO UPDATE SET
    state = excluded.state, attempts = excluded.attempts, available_at = excluded.available_at,
    token = excluded.token, message_id = excluded.message_id, error = excluded.error,
    published_at = excluded.published_at, subject = excluded.subject, origin = excluded.origin,
    ordering_key = excluded.ordering_key, headers = excluded.headers, payload = excluded.payload,
    created_at = excluded.created_at, position = excluded.position, is_behind = excluded.is_behind,
    is_enqueued = excluded.is_enqueued, lane = excluded.lane, notes = excluded.notes

-- name: or_replace_unless_leased
{or_replace}
WHERE p.state IN ('waiting', 'dead') OR p.token = excluded.token OR p.available_at <= clock_timestamp()

-- Aggregates `event_id` into a `bytea`, which is cheaper to send and parse than one row per id.
-- name: id_list
string_agg(uuid_send(event_id), '')

-- Lets the store replan its statements when the table has grown.
-- name: table_size
pg_relation_size({pending_oid})

-- # Times

-- name: micros(timestamp)
(extract(epoch FROM {timestamp}) * 1000000)::bigint

-- name: time(number)
(timestamptz 'epoch' + {number} * interval '1 microsecond')

-- name: now_plus(number)
clock_timestamp() + {number} * interval '1 microsecond'

-- The lower limit of a new fencing token, so that it exceeds all earlier ones even if the row was recreated in between.
-- name: clock
(date_part('epoch', clock_timestamp()) * 1000000)::bigint
