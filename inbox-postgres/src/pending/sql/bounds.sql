-- Computes a group's scan bounds, which `../bounds/mod.rs` explains.

-- Returns an `oldest_xid_row`.
-- name: oldest_xid
SELECT {timeline}, {old_xid}

-- Returns a `server_row`.
-- name: server
SELECT {timeline}, {old_xid}::bigint, txid_snapshot_xmax(txid_current_snapshot()), {micros(statement_timestamp())},
    {has_running_index}::text

-- The oldest transaction id that holds back vacuum, or NULL if it is recent. Standbys and replication slots count too,
-- although they belong to no database. A standby cannot see the open write transactions, so it gets no bounds.
-- name: old_xid
(SELECT id::text FROM (
    SELECT unnest(ARRAY[backend_xmin, backend_xid]) AS id FROM pg_stat_activity
    WHERE datname IS NULL OR datname = current_database()
    UNION ALL SELECT slot.xmin FROM pg_replication_slots slot) AS needed
WHERE age(id) > {recent_transactions} AND NOT pg_is_in_recovery() ORDER BY age(id) DESC LIMIT 1)

-- Returns how many of the table's index entries this transaction has read, or NULL if `track_counts` is off.
-- name: entries_read
SELECT sum(pg_stat_get_xact_tuples_returned(indexrelid))::bigint FROM pg_index
WHERE indrelid = {pending_oid} AND current_setting('track_counts')::boolean

-- Scans the index ranges that dequeues and counts use, from `:since` on. Running `entries_read` before and after shows
-- how many entries these ranges have, including those of deleted rows.
-- name: scan_entries
SELECT count(*) FROM (
    (SELECT 1 FROM (SELECT lane, :since AS floor FROM {many_lanes}) AS asked,
        LATERAL (SELECT FROM {due_in_lane(now())} LIMIT :limit) AS p LIMIT :limit)
    UNION ALL (SELECT 1 FROM {pending} p WHERE {is_running} AND p.available_at BETWEEN {time(:since)} AND now()
        ORDER BY p.available_at LIMIT :limit)
    UNION ALL (SELECT 1 FROM {pending} WHERE consumer_group = :group AND created_at >= {time(:since)}
        ORDER BY created_at LIMIT :limit)) AS live

-- Returns a `writers_row`. The search for the newest message goes back to `:since`.
-- name: writers
SELECT {micros(statement_timestamp())},
    (SELECT position FROM {pending} WHERE consumer_group = :group AND created_at >= {floor(:since)}
        ORDER BY created_at DESC LIMIT 1),
    (SELECT coalesce(string_agg(CASE WHEN pid IS NULL THEN '{prepared}' ELSE virtualtransaction END, ' '), '')
        FROM pg_locks WHERE relation = {pending_oid} AND mode = 'RowExclusiveLock'
            AND database = (SELECT oid FROM pg_database WHERE datname = current_database()))

-- Returns the earliest due times that dequeues have to scan, as a `times_row`. None is later than `:settled`, before
-- which no open transaction can still commit a message.
--
-- A message that is queued behind another one with its ordering key can wait for days, so the search passes up to 1,000
-- of those. The handover raises such a message's due time above the floor again.
-- name: times
SELECT
    (SELECT string_agg(coalesce((
        SELECT {micros(p.available_at)} FROM (
            SELECT *, row_number() OVER () AS number FROM (
                SELECT p.available_at, CASE WHEN p.ordering_key IS NOT NULL
                    THEN (SELECT q.state = 'waiting' OR q.available_at IS NULL FROM {predecessor}) END AS is_held_up
                FROM {due_in_lane({time(:settled)})} OFFSET 0) AS due) AS p
        WHERE is_held_up IS NOT TRUE OR p.number = 1000 LIMIT 1), :settled)::text, ' ' ORDER BY asked.number)
    FROM {many_lanes}),
    coalesce((SELECT {micros(p.available_at)} FROM {expired({time(:settled)})} LIMIT 1), :settled)

-- Returns the next `:key_floors`. None is above `:settled`, up to which no open transaction can still commit a message.
-- Dead and discarded messages count too, because an operator can requeue them at their old position.
-- name: positions
SELECT jsonb_build_object(:timeline::text, jsonb_object_agg(key, least(:settled,
    (SELECT q.position FROM {pending} q WHERE {is_queued_for(asked.key)} AND q.position >= {key_floor(asked.key)}
        ORDER BY q.ordering_key COLLATE "POSIX", q.position LIMIT 1),
    ((SELECT jsonb_object_agg(ordering_key, first) FROM (
        SELECT ordering_key, min(position) AS first FROM (
            SELECT ordering_key, position FROM {pending}
            WHERE consumer_group = :group AND state IN ('dead', 'discarded') ORDER BY state OFFSET 0) AS ended
        WHERE ordering_key IS NOT NULL GROUP BY 1) AS firsts) ->> key)::bigint)))::text
FROM unnest((SELECT :keys::text[])) AS asked (key)

-- # Counting
--
-- A count scans the messages that were created from `:since` on. `:stragglers` has the ids of all older ones, so that
-- one old dead letter does not force a scan of the deleted rows that follow it.

-- Returns an `oldest_row` for the first `:limit` messages that were created before `:settled`.
-- name: oldest
SELECT event_id, {micros(created_at)} FROM (
    {stragglers} UNION ALL ({scanned} AND p.created_at < {time(:settled)} ORDER BY p.created_at LIMIT :limit)) AS p
ORDER BY created_at LIMIT :limit

-- Returns a `count_row` per state.
-- name: count_within_bounds
SELECT {shown_state}, count(*), {micros(min(created_at))} FROM ({stragglers} UNION ALL {scanned}) AS p GROUP BY 1

-- name: stragglers
SELECT p.event_id, p.state, p.available_at, p.created_at
FROM {pending} p, {by_id(SELECT unnest(:stragglers::uuid[]))} AND (p.created_at < {time(:since)}) IS TRUE

-- name: scanned
SELECT p.event_id, p.state, p.available_at, p.created_at
FROM {pending} p WHERE p.consumer_group = :group AND p.created_at >= {floor(:since)}
