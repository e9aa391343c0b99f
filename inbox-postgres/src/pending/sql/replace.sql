-- Replaces or deletes one pending message, in the store's or the application's transaction. Both statements return a
-- `replaced_row` with the previous message, or with NULLs. They report 0 if another transaction has inserted the row
-- concurrently, and the caller must retry.

-- Updates the row instead of deleting and reinserting it, so that a transaction waiting for its lock finds the new version.
-- name: replace
WITH previous AS MATERIALIZED (
    SELECT {message_columns}, p.headers, p.payload, p.position FROM {pending} p WHERE {is_replaced} FOR UPDATE
), stored AS (
    INSERT INTO {pending} AS p (consumer_group, event_id, state, attempts, token, message_id, subject, origin, headers,
        payload, published_at, available_at, lane, notes)
    SELECT :group, :id, 'waiting', 0, :token, :message_id, :subject, :origin, :headers,
        :payload, {time(:published_at)}, greatest({now_plus(:delay)}, {time(:due_at)}), :lane, :notes
    FROM (SELECT count(*) FROM previous) AS locked
    {or_replace} WHERE EXISTS (SELECT FROM previous) RETURNING 1
)
SELECT previous.*, (EXISTS (SELECT FROM stored))::int::bigint, {table_size}, {identity}
FROM (SELECT) AS one LEFT JOIN previous ON true

-- name: delete
WITH previous AS (
    DELETE FROM {pending} p WHERE {is_replaced} RETURNING {message_columns}, p.headers, p.payload, p.position
)
SELECT previous.*, (EXISTS (SELECT FROM previous) OR NOT EXISTS (SELECT FROM {pending} p WHERE {is_replaced}))::int::bigint,
    {table_size}, {identity}
FROM (SELECT) AS one LEFT JOIN previous ON true

-- name: is_replaced
{has_id(:id)} AND (p.state <> 'leased') IS TRUE
