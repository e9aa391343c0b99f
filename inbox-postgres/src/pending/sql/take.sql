-- Finds and leases due messages, at a cost that does not depend on the size of the backlog.
--
-- These statements run in the store's own transactions, at READ COMMITTED and without sequential scans. A message is
-- *interrupted* if it is running and its lease has expired. `{lanes}` is `{one_lane}` or `{many_lanes}`.

-- Checks cheaply what is due. Returns a `probe_row`.
-- name: probe
SELECT ({has_interrupted} IS TRUE)::text,
    (SELECT coalesce(string_agg(number::text, ' '), '') FROM {lanes} WHERE (SELECT true FROM {due_in_lane(now())} LIMIT 1)),
    ({has_keys} IS TRUE)::text, {has_named_lanes}

-- Returns a row if a waiting message is due, and no other transaction has locked it.
-- name: any_unlocked
SELECT bytes::bigint FROM ({unlocked_due} LIMIT 1) AS first

-- The dequeue for groups without ordering keys. Returns a `without_keys_row` per leased message. It leases nothing if a
-- message has an ordering key or is interrupted, or if the batch exceeds the byte limit.
-- name: waiting_without_keys
WITH due AS MATERIALIZED ({unlocked_due} LIMIT :limit)
{lease(SELECT place FROM due WHERE CASE WHEN coalesce({has_keys}, {has_interrupted}) IS NULL THEN {is_plain_batch} END)},
    (SELECT {table_size}), {has_named_lanes}

-- Like `waiting_without_keys`, for interrupted messages.
-- name: interrupted_without_keys
WITH due AS MATERIALIZED (
    SELECT p.ctid AS place, p.ordering_key, {bytes} AS bytes FROM {expired(now())} LIMIT :limit FOR UPDATE SKIP LOCKED)
{lease(SELECT place FROM due WHERE CASE WHEN {has_keys} IS NULL THEN {is_plain_batch} END)},
    (SELECT {table_size}), {has_named_lanes}

-- The general dequeue. It leases either interrupted messages, or waiting messages of one lane, and returns a `take_row`
-- for each. Among the messages of an ordering key, only the first may run, and this statement's check of `state_ahead`
-- alone guarantees that.
-- name: take
WITH
-- 1. Lock the messages that are first in line: interrupted ones, or else waiting ones.
interrupted AS MATERIALIZED (
    SELECT {picked} FROM (SELECT {candidate} FROM {expired(now())} OFFSET 0) AS seen
    WHERE CASE WHEN {may_run} THEN {try_lock(seen.place)} END LIMIT :limit
), room AS MATERIALIZED (
    SELECT CASE count(*) WHEN 0 THEN least(:limit, :quota) ELSE 0 END AS for_heads,
        CASE count(*) WHEN 0 THEN least(:limit, :quota) ELSE :limit END AS total
    FROM interrupted
), seen AS MATERIALIZED ( -- The server only reads as many of these as `heads` asks for.
    SELECT *, row_number() OVER () AS number
    FROM (SELECT {candidate} FROM {one_lane}, {due_in_lane(now())} LIMIT :scan_limit) AS due
), heads AS MATERIALIZED (
    SELECT {picked}, available_at, number FROM seen
    WHERE CASE WHEN {may_run} THEN {try_lock(seen.place)} END LIMIT (SELECT for_heads FROM room)
), firsts AS MATERIALIZED (
    SELECT {picked} FROM interrupted UNION ALL SELECT {picked} FROM heads
),
-- 2. Fill the rest with each key's next messages. A key stops at its first message that is locked or not due.
followers AS (
    SELECT follower.* FROM firsts p, LATERAL (
        SELECT *, bool_and(is_ours) OVER (ORDER BY position ROWS UNBOUNDED PRECEDING) AS has_no_gap FROM (
            SELECT q.ctid AS place, q.event_id, q.ordering_key, q.position, q.state, q.lane, {bytes} AS bytes,
                CASE WHEN q.available_at <= now() AND q.state = p.state AND q.lane = p.lane
                    THEN {try_lock(q.ctid)} END IS TRUE AS is_ours
            FROM {pending} q WHERE {is_queued_for(p.ordering_key)} AND q.position > p.position
            ORDER BY q.position LIMIT :per_key - 1) AS queued
    ) AS follower
    WHERE p.ordering_key IS NOT NULL AND follower.has_no_gap
    LIMIT (SELECT total FROM room) - (SELECT count(*) FROM firsts)
),
-- 3. Cut the list after the message that reaches the byte limit.
chosen AS MATERIALIZED (
    SELECT {picked} FROM (
        SELECT *, sum(bytes) OVER (ROWS UNBOUNDED PRECEDING) - bytes AS bytes_before
        FROM (SELECT {picked} FROM firsts UNION ALL SELECT {picked} FROM followers) AS candidates) AS summed
    WHERE bytes_before < :max_bytes
),
-- 4. Reveal each key's next message now. `hand_over` then usually writes nothing, so its commit needs no flush.
front AS MATERIALIZED (
    -- An interrupted message's key was handed over before, unless a floor has passed its successor in a crash.
    SELECT coalesce(min(available_at), (
        SELECT clock_timestamp() FROM chosen WHERE state = 'waiting' OR :lease_floor IS NOT NULL LIMIT 1)) AS time
    FROM heads
), revealed AS (
    UPDATE {pending} p SET {reveal((SELECT time FROM front))} WHERE p.ctid = ANY (ARRAY(
        SELECT next.place
        FROM (SELECT ordering_key, max(position) AS position FROM chosen WHERE ordering_key IS NOT NULL GROUP BY 1) AS p,
            LATERAL (SELECT q.ctid AS place, q.is_behind, q.available_at, q.lane FROM {successor}) AS next
        WHERE CASE WHEN next.lane = :lane AND (next.is_behind OR next.available_at < (SELECT time FROM front))
            THEN {try_lock(next.place)} END))
),
-- 5. Lease the messages.
taken AS (
    {lease(SELECT place FROM chosen)},
        CASE WHEN p.event_id IN (SELECT event_id FROM chosen WHERE state = 'running') THEN 'running' ELSE 'waiting' END
), summary AS MATERIALIZED (
    SELECT count(*) AS scanned,
        count(*) FILTER (WHERE state_ahead = 'waiting' AND event_id NOT IN (SELECT event_id FROM chosen)) AS unhinted,
        {table_size}, {micros((SELECT time FROM front))} AS front, {has_named_lanes}
    -- Count only the rows that `heads` has read.
    FROM (SELECT event_id, state_ahead FROM seen LIMIT (
        SELECT CASE WHEN count(*) = (SELECT for_heads FROM room) THEN coalesce(max(number), 0) END FROM heads)) AS read
)
SELECT taken.*, summary.* FROM summary LEFT JOIN taken ON true

-- # Fragments

-- Leases the rows with the `ctid`s that a query returns, and returns a `leased_row` for each. The query has locked them,
-- so no lock wait can follow the one reading of the clock.
-- name: lease(places)
UPDATE {pending} p SET state = 'running', is_behind = false,
    token = greatest(p.token + 1, (SELECT {clock})), available_at = (SELECT {now_plus(:lease)})
WHERE p.ctid = ANY (ARRAY({places}))
RETURNING {message_columns}, p.headers, p.payload, p.position, {has_standbys}

-- Locks due messages. The server goes lane by lane, and stops at a `LIMIT` that follows. Sorting the result would make
-- it lock every lane's quota.
-- name: unlocked_due
SELECT due.* FROM {lanes}, LATERAL (
    SELECT p.ctid AS place, p.ordering_key, {bytes} AS bytes
    FROM {due_in_lane(now())} LIMIT asked.quota FOR UPDATE SKIP LOCKED) AS due

-- Checks the locked rows, to which a concurrent update may have added an ordering key since the statement began.
-- name: is_plain_batch
(SELECT count(ordering_key) = 0 AND sum(bytes) <= :max_bytes FROM due)

-- A message's size: its payload, plus whatever its headers and error add beyond 8 KiB. Older versions stored errors of
-- any length. `octet_length` does not load a value.
-- name: bytes
octet_length(payload) + greatest(octet_length(headers) + octet_length(error) - 8192, 0)

-- name: candidate
p.ctid AS place, p.event_id, p.ordering_key, p.position, p.state, p.lane, {bytes} AS bytes, p.available_at,
    CASE WHEN p.ordering_key IS NOT NULL THEN (SELECT q.state FROM {predecessor}) END AS state_ahead

-- name: picked
place, event_id, ordering_key, position, state, lane, bytes

-- name: may_run
ordering_key IS NULL OR (state_ahead IS NULL AND ordering_key <> ALL (:busy_keys))

-- True or NULL.
-- name: has_interrupted
(SELECT true FROM {expired(now())} LIMIT 1)

-- True or NULL. If the group has scan bounds, the search would pass many deleted rows, so it is skipped.
-- name: has_keys
CASE WHEN :lease_floor IS NULL THEN (
    SELECT true FROM {pending} q WHERE {is_queued} AND q.ordering_key COLLATE "POSIX" >= ''
    ORDER BY q.ordering_key COLLATE "POSIX", q.position LIMIT 1) END

-- Like `has_keys`, this is false if the group has scan bounds.
-- name: has_named_lanes
(CASE WHEN :lease_floor IS NULL THEN {last_named_lane(true)} END IS NOT NULL)::text
