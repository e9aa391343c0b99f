-- Inserts messages, in a transaction of the application or of a handler.
--
-- An enqueue inserts the records and the messages in one statement. A caller that cancels the statement or ignores its
-- error therefore cannot commit a record without its message. `{and_fingerprint}` and `{and_its_value}` are empty if the
-- records table has no such column, as when the Python library nats-outbox has created it.

-- Returns an `enqueued_row`.
-- name: enqueue_one
WITH found AS MATERIALIZED ({find_pending(ARRAY[:id::uuid])}), claimed AS (
    {claim(SELECT :id::uuid, :fingerprint::uuid)}
), parked AS (
    INSERT INTO {pending} AS p (consumer_group, event_id, state, attempts, token, message_id, subject, origin, headers,
        payload, available_at, published_at, ordering_key, lane, notes, is_enqueued)
    SELECT :group, event_id, 'waiting', 0, 0, :message_id, :subject, :origin, :headers,
        :payload, {now_plus(:delay)}, {time(:published_at)}, :ordering_key, :lane, :notes, true
    FROM claimed {or_replace_unless_leased} RETURNING p.event_id
)
{enqueued}

-- Returns an `enqueued_row`. The records are inserted in the order of `:sorted_ids`, so that concurrent batches cannot
-- deadlock, and the messages in the caller's order.
-- name: enqueue_batch
WITH found AS MATERIALIZED ({find_pending((SELECT :sorted_ids::uuid[])::uuid[])}), claimed AS (
    {claim(SELECT unnest((SELECT :sorted_ids::uuid[])), unnest((SELECT :fingerprints::uuid[])))}
), inserted AS (
    -- `ON CONFLICT` would look up each id again, and write to the WAL twice. If a consumer has leased one of the ids
    -- since `found`, this insert fails with a unique violation.
    {insert_claimed({replaces_nothing})} RETURNING p.event_id
), replaced AS (
    {insert_claimed(NOT {replaces_nothing})} {or_replace_unless_leased} RETURNING p.event_id
), parked AS (SELECT event_id FROM inserted UNION ALL SELECT event_id FROM replaced)
{enqueued}

-- Stores messages that the transaction has claimed. Returns a `parked_row`.
-- name: park
WITH parked AS (
    INSERT INTO {pending} AS p ({batch_columns}, is_behind, is_enqueued)
    SELECT {batch_values}, coalesce(role, '') = 'behind', false FROM {batch}
    {or_replace_unless_leased} RETURNING p.event_id
)
SELECT {identity}, {id_list}, {table_size} FROM parked

-- Returns 1 if the records table has the `fingerprint` column, 0 if not, and no row if the table is missing.
-- name: count_fingerprints
SELECT count(*) FILTER (WHERE attname = 'fingerprint') FROM pg_attribute WHERE attrelid = {records_oid}
HAVING count(*) > 0

-- # Fragments of an enqueue

-- Reads the primary key in order. `generate_series` returns one row, but makes the planner expect many, of which the
-- `LIMIT` needs few. That plan then looks cheaper than a sequential scan and a sort, on all but the smallest tables.
-- name: find_pending(ids)
SELECT p.event_id, p.state, p.available_at <= clock_timestamp() AS is_due, generate_series(1, (SELECT 1))
FROM {pending} p WHERE {checks_pending} AND p.event_id = ANY ({ids}) AND (p.consumer_group = :group) IS TRUE
ORDER BY p.event_id LIMIT (SELECT cardinality({ids}))

-- At SERIALIZABLE, the read would make transactions with unrelated ids conflict.
-- name: checks_pending
(SELECT :skips_pending = 1 AND current_setting('transaction_isolation') <> 'serializable')

-- Leaves out an id that has a pending row, unless that is just an expired lease. A handler may have locked the id's
-- record, so the insert would block until the handler commits. The nil UUID stands for no fingerprint.
-- name: claim(ids_and_fingerprints)
INSERT INTO {records} (consumer_group, event_id{and_fingerprint})
SELECT :group, event_id{and_its_value} FROM ({ids_and_fingerprints}) AS new (event_id, fingerprint)
WHERE event_id NOT IN (SELECT event_id FROM found WHERE state <> 'leased' OR NOT is_due)
ON CONFLICT (event_id, consumer_group) DO NOTHING RETURNING event_id

-- A message whose predecessor is a duplicate has no witness, so flags are only set if every message is new. Counting
-- `claimed` also makes the server insert all records before the first message. A join could reorder the messages.
-- name: insert_claimed(condition)
INSERT INTO {pending} AS p ({batch_columns}, is_behind, is_enqueued)
SELECT {batch_values}, coalesce(role, '') = 'behind' AND {are_all_new}, true FROM {batch}
WHERE {condition} AND ({are_all_new} OR event_id IN (SELECT event_id FROM claimed)) IS TRUE

-- name: are_all_new
(SELECT count(*) = cardinality(:ids::uuid[]) FROM claimed)

-- name: replaces_nothing
({checks_pending} AND NOT EXISTS (SELECT FROM found WHERE state = 'leased'))

-- Plain SQL has no `RAISE`, so the last column fails by reading a setting that does not exist. The setting's name is the
-- error message in the server's log.
-- name: enqueued
SELECT {identity}, {id_list}, (SELECT {id_list} FROM found WHERE state = 'leased'), {table_size}, {hold_lock},
    CASE WHEN count(*) < (SELECT count(*) FROM claimed)
        THEN current_setting('inbox: a message was leased while it was being enqueued') END
FROM parked

-- # Fragments of a batch

-- One array per column. An array omits its trailing elements that have the default value, and an empty number is NULL.
-- `role` is empty without an ordering key, `behind` for a waiting message that follows another one with its key in this
-- batch, and otherwise `first`.
-- name: batch
(SELECT unnest((SELECT :ids::uuid[])) AS event_id,
    unnest((SELECT :state::text[])) AS state, unnest((SELECT :attempts::text[])) AS attempts,
    unnest((SELECT :token::text[])) AS token, unnest((SELECT :message_id::text[])) AS message_id,
    unnest((SELECT :error::text[])) AS error, unnest((SELECT :subject::text[])) AS subject,
    unnest((SELECT :origin::text[])) AS origin, unnest((SELECT :ordering_key::text[])) AS ordering_key,
    unnest((SELECT :role::text[])) AS role, unnest((SELECT :headers::text[])) AS headers,
    unnest((SELECT :payload_start::text[])) AS payload_start, unnest((SELECT :payload_length::text[])) AS payload_length,
    unnest((SELECT :delay::text[])) AS delay, unnest((SELECT :published_at::text[])) AS published_at,
    unnest((SELECT :lane::text[])) AS lane, unnest((SELECT :notes::text[])) AS notes) AS given

-- name: batch_columns
consumer_group, event_id, state, attempts, token, message_id, error, subject, origin, ordering_key, headers, payload,
    available_at, published_at, lane, notes

-- name: batch_values
:group, event_id, coalesce(state, 'waiting'), coalesce(attempts, '0')::bigint, coalesce(token, '0')::bigint,
    coalesce(message_id, ''), coalesce(error, ''), coalesce(subject, ''), coalesce(origin, ''),
    CASE WHEN coalesce(role, '') <> '' THEN coalesce(ordering_key, '') END, coalesce(headers, '[]'),
    substr(:payloads, coalesce(payload_start, '0')::int + 1, coalesce(payload_length, '0')::int),
    {now_plus(nullif(coalesce(delay, '0'), '')::bigint)}, {time(nullif(coalesce(published_at, ''), '')::bigint)},
    coalesce(lane, ''), coalesce(notes, '')
