-- Acquires, renews and ends leases. These statements get ids and not rows, and must apply to a row's newest version, so
-- they do not use the `ctid`.

-- Returns an `acquired_row`, or no row. It never locks or waits for an existing row, except to take over an expired
-- lease. Otherwise, competing consumers could block the lease's holder from renewing or settling it.
-- name: acquire
WITH ended AS MATERIALIZED (
    SELECT FROM {pending} p WHERE {has_id(:id)} AND state = 'leased' AND available_at <= clock_timestamp()
    FOR UPDATE SKIP LOCKED
), taken_over AS (
    UPDATE {pending} p SET attempts = p.attempts + 1, token = greatest(p.token + 1, {clock}), available_at = {now_plus(:lease)}
    FROM ended WHERE {has_id(:id)} RETURNING p.attempts, p.token
), created AS (
    INSERT INTO {pending} (consumer_group, event_id, state, attempts, available_at, token)
    SELECT :group, :id, 'leased', 1, {now_plus(:lease)}, {micros(clock_timestamp())}
    WHERE NOT EXISTS (SELECT FROM {pending} p WHERE {has_id(:id)})
    ON CONFLICT DO NOTHING RETURNING attempts, token
)
SELECT attempts, token, {has_standbys} FROM (TABLE taken_over UNION ALL TABLE created) AS leased

-- name: remaining
SELECT {micros(available_at - clock_timestamp())} FROM {pending} p WHERE {has_id(:id)}

-- Returns the ids of the valid leases. A handler's transaction may have locked a row in order to delete it. We neither
-- wait for that row nor extend its lease, but the last `SELECT` still sees it.
-- name: renew
WITH renewed AS (
    UPDATE {pending} p SET available_at = {now_plus(:lease)}
    FROM {by_id(SELECT p.event_id FROM {pending} p, {leases} WHERE {has_lease} FOR UPDATE OF p SKIP LOCKED)}
)
SELECT p.event_id FROM {pending} p, {leases} WHERE {has_lease}

-- Writes to leased messages, and returns an `updated_row` for each valid lease. An ending is `keep`, `due`, `dead` or
-- `block`. A new value starts with `=`, and an empty one keeps what is stored.
-- name: update
UPDATE {pending} p SET
    attempts = coalesce({new(attempts)}::bigint, p.attempts), error = coalesce({new(error)}, p.error),
    notes = coalesce({new(notes)}, p.notes), lane = coalesce({new(lane)}, p.lane),
    token = CASE ending WHEN 'keep' THEN p.token ELSE greatest(p.token + 1, {clock}) END,
    available_at = CASE ending WHEN 'keep' THEN p.available_at WHEN 'due' THEN {now_plus(delay::bigint)} END,
    state = CASE WHEN ending = 'keep' OR (ending = 'due' AND p.state = 'leased') THEN p.state
        WHEN ending = 'due' OR (ending = 'block' AND p.ordering_key IS NOT NULL) THEN 'waiting' ELSE 'dead' END
FROM (SELECT * FROM unnest((SELECT :ids::uuid[]), (SELECT :tokens::bigint[]), (SELECT :endings::text[]),
        (SELECT :delays::text[]), (SELECT :attempts::text[]), (SELECT :errors::text[]), (SELECT :notes::text[]),
        (SELECT :lanes::text[])) {expect_few}) AS lease (event_id, token, ending, delay, attempts, error, notes, lane)
WHERE {has_lease} RETURNING p.event_id, {has_standbys}

-- name: new(column)
substr(nullif(lease.{column}, ''), 2)

-- Ends leases that their caller never received, and restores the messages' state. Only `acquire` has counted an attempt.
-- name: undo
UPDATE {pending} p SET attempts = p.attempts - (p.state = 'leased')::int, token = greatest(p.token + 1, {clock}),
    available_at = clock_timestamp(),
    state = CASE WHEN p.state = 'running' AND p.event_id <> ALL (:interrupted::uuid[]) THEN 'waiting' ELSE p.state END
FROM {leases} WHERE {has_lease}
