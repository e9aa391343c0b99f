-- Keeps dequeues from scanning the long queue of an ordering key.
--
-- Only a key's first message can run. We set the `is_behind` flag (the *hint*) on later ones, which removes them from
-- the `ready` index. A flagged message at the head of its queue would never run, so we maintain this invariant:
--
-- **A message is flagged only while an earlier message with its key is waiting.**
--
-- Suppose that A, B and C have the same key and are waiting, in that order. B and C may then be flagged. We call A
-- their *witness*.
--
-- # Setting the flag
--
-- We only flag B while nobody else can change A:
--
-- - A batch insert flags B if it also inserts A, which other transactions can't see yet.
-- - `set_hints` locks A and checks that it is unchanged.
--
-- # Clearing the flag
--
-- A stops waiting when it is dequeued or discarded. Both operations lock A, and then *hand over* the key by clearing
-- B's flag. B becomes the witness for C. The handover is **a later statement** at READ COMMITTED, so it sees any flag
-- that was set before A was locked.
--
-- - For a dequeue, that statement is `hand_over`. It runs before the caller gets the lease on A, and undoes the lease
--   if it can't clear the flag. If the process crashes before the handover, nobody can finish A, so A is dequeued again
--   and the handover is repeated.
-- - A discard keeps B locked until it commits. Other transactions still see A as waiting, and could otherwise flag B
--   again.
--
-- A handover also raises B's due time to at least that of the first message in the dequeue. While B waits behind A, the
-- lane's floor can therefore advance past B's old due time without losing B. If B is in another lane, whose floor can
-- be far ahead, B's due time is raised to the present instead.
--
-- Old data and manual `DELETE`s can break the invariant. `sweep` clears the stale flags.
--
-- # Application and handler transactions
--
-- Inserting or finishing a message neither reads nor locks other messages with its key. The isolation level and commit
-- time of such a transaction therefore don't matter, and it never waits for these messages. A message that is inserted
-- without the flag is in the `ready` index, where the next dequeue finds it.

-- Flags the due messages that queue behind a waiting message, and returns their number. A key's witness is the
-- predecessor of its first scanned message if that is waiting, and otherwise the first scanned message itself.
-- name: set_hints
WITH seen AS MATERIALIZED (
    SELECT p.ctid AS place, p.ordering_key, p.position FROM {one_lane}, {due_in_lane(now())} LIMIT :scan_limit
), keys AS MATERIALIZED (
    SELECT p.places, CASE WHEN front.state = 'waiting' THEN front.place ELSE p.places[1] END AS witness
    FROM (SELECT ordering_key, min(position) AS position, array_agg(place ORDER BY position) AS places
        FROM seen WHERE ordering_key IS NOT NULL GROUP BY 1) AS p
    LEFT JOIN LATERAL (SELECT q.ctid AS place, q.state FROM {predecessor}) AS front ON true
), behind AS MATERIALIZED (
    SELECT unnest(array_remove(places, witness)) AS place FROM keys
    WHERE CASE WHEN places <> ARRAY[witness] THEN {try_lock(keys.witness)} END
), hinted AS (
    UPDATE {pending} SET is_behind = true
    WHERE ctid = ANY (ARRAY(SELECT place FROM behind WHERE {try_lock(behind.place)})) RETURNING 1
)
SELECT count(*) FROM hinted

-- Runs after a dequeue's commit, and reveals the next message of each leased key. If another message of such a key has
-- an expired lease, revokes that by setting its token to 0, so that its slow handler cannot commit out of order.
--
-- Undoes the new leases of a *busy* key, and returns that key. A key is busy in two cases:
--
-- - Another consumer is working on one of its messages, whose lease has not expired, or whose row is locked or has just
--   changed.
-- - Its next message is locked or has just changed, and later dequeues could miss that message without our update.
--
-- `:last_positions` has the highest leased position for each of the `:keys`. `:interrupted` lists the messages that were
-- already running. `:lane` is the first lane that the dequeue leased from, and `:front` the due time of its first
-- message. `:lease_floor` only says whether the group has scan bounds.
--
-- `{rivals}` is `{running_among_all}` or `{running_by_key}`.
-- name: hand_over
WITH rivals AS MATERIALIZED (
    SELECT * FROM ({rivals}) AS running WHERE token <> 0 AND event_id NOT IN (SELECT unnest(:ids::uuid[]))
), revoked AS (
    UPDATE {pending} SET token = 0 WHERE ctid = ANY (ARRAY(
        SELECT place FROM rivals WHERE CASE WHEN available_at <= now() THEN {try_lock(rivals.place)} END))
    RETURNING event_id
), successors AS MATERIALIZED (
    -- Scans of the dequeue's lane start no later than `:front`, and those of other lanes no later than now.
    SELECT next.*, p.ordering_key
    FROM (SELECT unnest(:keys::text[]) COLLATE "C" AS ordering_key, unnest(:last_positions::bigint[]) AS position) AS p,
        LATERAL (SELECT q.ctid AS place, q.event_id, q.is_behind, q.available_at, q.lane FROM {successor}) AS next
    WHERE next.is_behind OR next.available_at < CASE WHEN next.lane = :lane THEN {time(:front)} ELSE clock_timestamp() END
), revealed AS (
    -- By now, other dequeues may start their scans after `:front`.
    UPDATE {pending} p SET {reveal(clock_timestamp())}
    WHERE p.ctid = ANY (ARRAY(SELECT place FROM successors WHERE {try_lock(successors.place)})) RETURNING p.event_id
), busy AS MATERIALIZED (
    SELECT ordering_key FROM rivals WHERE event_id NOT IN (SELECT event_id FROM revoked)
    UNION SELECT ordering_key FROM successors
    WHERE (is_behind OR :lease_floor IS NOT NULL) AND event_id NOT IN (SELECT event_id FROM revealed)
), undone AS (
    UPDATE {pending} p SET token = 0, available_at = clock_timestamp(),
        state = CASE WHEN p.event_id = ANY (:interrupted::uuid[]) THEN 'running' ELSE 'waiting' END
    FROM {leases} WHERE EXISTS (SELECT FROM busy) AND {has_id(lease.event_id)}
        AND (p.token = lease.token AND p.ordering_key IN (SELECT ordering_key FROM busy)) IS TRUE
)
SELECT ordering_key FROM busy

-- Scans all of the group's running messages, which are few.
-- name: running_among_all
SELECT p.ctid AS place, p.event_id, p.ordering_key, p.token, p.available_at
FROM {pending} p WHERE {is_running} AND (p.ordering_key IN (SELECT unnest(:keys))) IS TRUE

-- Looks up each key in the `running` index, for a table whose deleted rows cannot be vacuumed. A floor on the due time
-- would not skip those rows, because a message is usually deleted before its lease expires. The index is defined with
-- this exact condition on the state.
-- name: running_by_key
SELECT p.* FROM unnest((SELECT :keys::text[])) AS asked (key), LATERAL (
    SELECT ctid AS place, event_id, ordering_key, token, available_at FROM {pending}
    WHERE consumer_group COLLATE "POSIX" = :group AND ordering_key COLLATE "POSIX" = asked.key
        AND position >= {key_floor(asked.key)} AND (state = 'running') IS TRUE AND is_behind IS NOT TRUE OFFSET 0) AS p

-- Clears a stale flag from the first message of `:limit` keys, with one index lookup per key. Returns a `sweep_row`.
-- name: sweep
WITH RECURSIVE heads AS (
    SELECT 1 AS number, * FROM ({first_of_key(>= :first_key)}) AS head
    UNION ALL
    SELECT number + 1, head.* FROM heads, LATERAL ({first_of_key(> heads.ordering_key)}) AS head WHERE number < :limit
), cleared AS (
    UPDATE {pending} SET is_behind = false
    WHERE ctid = ANY (ARRAY(SELECT place FROM heads WHERE CASE WHEN is_behind THEN {try_lock(heads.place)} END))
    RETURNING 1
)
SELECT (SELECT ordering_key FROM heads WHERE number = :limit), (SELECT count(*) FROM cleared)

-- name: first_of_key(comparison)
SELECT q.ctid AS place, q.ordering_key, q.is_behind FROM {pending} q
WHERE {is_queued} AND q.ordering_key COLLATE "POSIX" {comparison}
ORDER BY q.ordering_key COLLATE "POSIX", q.position LIMIT 1

-- Clears the flags of messages that this transaction has just inserted.
-- name: clear_hints
UPDATE {pending} p SET is_behind = false FROM {by_id(SELECT unnest(:ids::uuid[]))}

-- Hands over the key of a message that was replaced or deleted. Like `after_discard`, it waits for the successor's lock
-- and then updates the newest version, so it cannot use the `ctid`.
-- name: after_removal
UPDATE {pending} p SET {reveal(clock_timestamp())} FROM {by_id(
    SELECT next.event_id FROM (SELECT :key::text COLLATE "C" AS ordering_key, :position::bigint AS position) AS p,
        LATERAL (SELECT q.event_id FROM {successor}) AS next)}

-- Hands over the keys of the discarded messages `:ids`. Each search stops at the key's next discarded message, so that
-- discarding a long queue does not scan it once per message. A successor without the flag is updated too, in order to
-- lock it.
-- name: after_discard
UPDATE {pending} p SET {reveal(clock_timestamp())} FROM {by_id(
    SELECT next.event_id FROM (
        SELECT p.ordering_key, p.position,
            lead(p.position, 1, 9223372036854775807) OVER (PARTITION BY p.ordering_key ORDER BY p.position) AS until
        FROM {pending} p, {by_id(SELECT unnest(:ids::uuid[]))}
    ) AS p, LATERAL (
        SELECT q.event_id FROM {pending} q
        WHERE {is_queued_for(p.ordering_key)} AND q.position > p.position AND q.position < p.until
            AND (q.state = 'waiting') IS TRUE
        ORDER BY q.position LIMIT 1
    ) AS next)}

-- Returns the `:keys` that have a waiting or running message. A forward scan would first have to skip the index entries
-- of the key's deleted messages.
-- name: blocked_keys
SELECT asked.key FROM unnest((SELECT :keys::text[])) AS asked (key),
    LATERAL (SELECT FROM {pending} q WHERE {is_queued_for(asked.key)} ORDER BY q.position DESC LIMIT 1) AS last
