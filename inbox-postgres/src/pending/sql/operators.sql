-- Reads and changes pending messages for lookups, gauges and operators' tools.

-- name: find
SELECT {message_columns}, p.headers, p.payload FROM {pending} p WHERE {has_id(:id)}

-- name: list
SELECT {message_columns}, '[]', ''::bytea FROM {pending} p WHERE ({shown_state} = ANY (:states)) IS TRUE AND {page}

-- Returns a `scanned_row` per message. `:state` can be NULL.
-- name: scan
SELECT {message_columns}, CASE WHEN {is_whole} THEN p.headers ELSE '[]' END, CASE WHEN {is_whole} THEN p.payload ELSE '' END,
    ({is_whole})::int::bigint
FROM {pending} p WHERE (:state IS NULL OR {shown_state} = :state) IS TRUE AND {page}

-- name: is_whole
octet_length(p.headers) + octet_length(p.payload) < :whole_below

-- Needs sorting to be disabled. With outdated statistics, the planner would sort the whole group for each page.
-- name: page
p.consumer_group = :group AND (p.created_at, p.event_id) > ({time(:after_time)}, :after_id)
ORDER BY p.created_at, p.event_id LIMIT :limit

-- Returns a `count_row` per state.
-- name: count
SELECT {shown_state}, count(*), {micros(min(created_at))} FROM {pending} p WHERE consumer_group = :group GROUP BY 1

-- Returns a `queue_row` for the ordering keys with the longest queues, or only for `:key` unless that is NULL.
-- name: queues
SELECT (array_agg(q.event_id ORDER BY q.position))[1], count(*) FROM {pending} q
WHERE {is_queued_for(coalesce(:key, q.ordering_key))}
GROUP BY q.ordering_key HAVING count(*) > 1 ORDER BY count(*) DESC, min(q.position) LIMIT :limit

-- Serializes bulk changes, which lock many rows and could deadlock. The first key is "inbo" in ASCII.
-- name: lock_for_changes
SELECT pg_advisory_xact_lock(1768841839, {pending_oid}::oid::int)

-- Changes the state of messages by compare-and-swap, and returns the changed ids. An empty element means no value.
-- name: change
WITH changed AS (
    UPDATE {pending} p SET state = CASE seen.blocks WHEN '' THEN :new_state ELSE 'waiting' END, is_behind = false,
        attempts = CASE :new_state WHEN 'waiting' THEN 0 ELSE p.attempts END,
        available_at = CASE :new_state WHEN 'waiting' THEN {retry_time({time(nullif(seen.due, '')::bigint)})}
            WHEN 'discarded' THEN clock_timestamp() END,
        notes = coalesce(nullif(seen.notes, ''), p.notes)
    FROM (SELECT * FROM unnest((SELECT :ids::uuid[]), (SELECT :states::text[]), (SELECT :tokens::text[]),
            (SELECT :due_times::text[]), (SELECT :notes::text[]), (SELECT :blocks::text[])) {expect_few}
        ) AS seen (event_id, state, token, due, notes, blocks)
    WHERE {has_id(seen.event_id)} AND ({shown_state} = seen.state AND seen.token IN ('', p.token::text)) IS TRUE
    RETURNING p.event_id
)
SELECT {id_list} FROM changed

-- Replaces a message's headers and payload by compare-and-swap, and requeues it.
-- name: repair
UPDATE {pending} p SET state = 'waiting', attempts = 0, available_at = {retry_time({time(:due_at::bigint)})},
    is_behind = false, token = p.token + 1, headers = :headers, payload = :payload
WHERE {has_id(:id)} AND ({shown_state} = :state AND p.token = :token) IS TRUE RETURNING p.event_id

-- `due` can be NULL. A flagged message does not keep its time, because dequeues may no longer scan that far back.
-- name: retry_time(due)
CASE WHEN {due} <= clock_timestamp() AND p.state = 'waiting' AND NOT p.is_behind
    THEN least(p.available_at, clock_timestamp()) ELSE greatest({due}, clock_timestamp()) END
