-- pending.names.table
"inbox_events"

-- pending.names.pending
"inbox_pending"

-- pending.names.checkpoints
"inbox_checkpoints"

-- pending.names.base
inbox_events

-- pending.take.take
-- ($1 group, $2 key_floors, $3 lease_floor, $4 busy_keys, $5 limit, $6 quota, $7 lane, $8 lane_floor, $9 scan_limit, $10 per_key, $11 max_bytes, $12 lease)
/* inbox: take */ WITH
interrupted AS MATERIALIZED (
    SELECT place, event_id, ordering_key, position, state, lane, bytes FROM (SELECT p.ctid AS place, p.event_id, p.ordering_key, p.position, p.state, p.lane, octet_length(payload) + greatest(octet_length(headers) + octet_length(error) - 8192, 0) AS bytes, p.available_at,
    CASE WHEN p.ordering_key IS NOT NULL THEN (SELECT q.state FROM "inbox_pending" q WHERE q.consumer_group COLLATE "POSIX" = $1 AND q.state NOT IN ('dead', 'discarded', 'leased') AND q.ordering_key COLLATE "POSIX" = p.ordering_key
    AND q.position >= coalesce(((SELECT CASE WHEN $2 IS NOT NULL THEN $2::jsonb -> concat_ws(' ', (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint, CASE WHEN to_regproc('aurora_version') IS NULL THEN pg_last_wal_replay_lsn() END,
             (SELECT oid FROM pg_database WHERE datname = current_database()),
             pg_relation_filenode(to_regclass(E'"inbox_pending"')), pg_relation_filenode(to_regclass(E'"inbox_events"'))) END) ->> p.ordering_key)::bigint,
    '-9223372036854775808') AND q.position < p.position ORDER BY q.position DESC LIMIT 1) END AS state_ahead FROM "inbox_pending" p WHERE p.consumer_group COLLATE "POSIX" = $1 AND p.state COLLATE "POSIX" = 'running' AND NOT p.is_behind
    AND p.available_at >= coalesce((timestamptz 'epoch' + $3 * interval '1 microsecond'), '-infinity') AND p.available_at <= now() ORDER BY p.available_at OFFSET 0) AS seen
    WHERE CASE WHEN ordering_key IS NULL OR (state_ahead IS NULL AND ordering_key <> ALL ($4)) THEN seen.place = (SELECT locked.ctid FROM "inbox_pending" locked WHERE locked.ctid = seen.place FOR UPDATE SKIP LOCKED) END LIMIT $5
), room AS MATERIALIZED (
    SELECT CASE count(*) WHEN 0 THEN least($5, $6) ELSE 0 END AS for_heads,
        CASE count(*) WHEN 0 THEN least($5, $6) ELSE $5 END AS total
    FROM interrupted
), seen AS MATERIALIZED (
    SELECT *, row_number() OVER () AS number
    FROM (SELECT p.ctid AS place, p.event_id, p.ordering_key, p.position, p.state, p.lane, octet_length(payload) + greatest(octet_length(headers) + octet_length(error) - 8192, 0) AS bytes, p.available_at,
    CASE WHEN p.ordering_key IS NOT NULL THEN (SELECT q.state FROM "inbox_pending" q WHERE q.consumer_group COLLATE "POSIX" = $1 AND q.state NOT IN ('dead', 'discarded', 'leased') AND q.ordering_key COLLATE "POSIX" = p.ordering_key
    AND q.position >= coalesce(((SELECT CASE WHEN $2 IS NOT NULL THEN $2::jsonb -> concat_ws(' ', (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint, CASE WHEN to_regproc('aurora_version') IS NULL THEN pg_last_wal_replay_lsn() END,
             (SELECT oid FROM pg_database WHERE datname = current_database()),
             pg_relation_filenode(to_regclass(E'"inbox_pending"')), pg_relation_filenode(to_regclass(E'"inbox_events"'))) END) ->> p.ordering_key)::bigint,
    '-9223372036854775808') AND q.position < p.position ORDER BY q.position DESC LIMIT 1) END AS state_ahead FROM (SELECT $7::text, $6::bigint, $8::bigint, 1) AS asked (lane, quota, floor, number), "inbox_pending" p WHERE p.consumer_group COLLATE "POSIX" = $1 AND p.state COLLATE "POSIX" = 'waiting' AND NOT p.is_behind AND p.lane COLLATE "POSIX" = asked.lane
    AND p.available_at >= coalesce((timestamptz 'epoch' + asked.floor * interval '1 microsecond'), '-infinity') AND p.available_at <= now() ORDER BY p.available_at LIMIT $9) AS due
), heads AS MATERIALIZED (
    SELECT place, event_id, ordering_key, position, state, lane, bytes, available_at, number FROM seen
    WHERE CASE WHEN ordering_key IS NULL OR (state_ahead IS NULL AND ordering_key <> ALL ($4)) THEN seen.place = (SELECT locked.ctid FROM "inbox_pending" locked WHERE locked.ctid = seen.place FOR UPDATE SKIP LOCKED) END LIMIT (SELECT for_heads FROM room)
), firsts AS MATERIALIZED (
    SELECT place, event_id, ordering_key, position, state, lane, bytes FROM interrupted UNION ALL SELECT place, event_id, ordering_key, position, state, lane, bytes FROM heads
),
followers AS (
    SELECT follower.* FROM firsts p, LATERAL (
        SELECT *, bool_and(is_ours) OVER (ORDER BY position ROWS UNBOUNDED PRECEDING) AS has_no_gap FROM (
            SELECT q.ctid AS place, q.event_id, q.ordering_key, q.position, q.state, q.lane, octet_length(payload) + greatest(octet_length(headers) + octet_length(error) - 8192, 0) AS bytes,
                CASE WHEN q.available_at <= now() AND q.state = p.state AND q.lane = p.lane
                    THEN q.ctid = (SELECT locked.ctid FROM "inbox_pending" locked WHERE locked.ctid = q.ctid FOR UPDATE SKIP LOCKED) END IS TRUE AS is_ours
            FROM "inbox_pending" q WHERE q.consumer_group COLLATE "POSIX" = $1 AND q.state NOT IN ('dead', 'discarded', 'leased') AND q.ordering_key COLLATE "POSIX" = p.ordering_key AND q.position > p.position
            ORDER BY q.position LIMIT $10 - 1) AS queued
    ) AS follower
    WHERE p.ordering_key IS NOT NULL AND follower.has_no_gap
    LIMIT (SELECT total FROM room) - (SELECT count(*) FROM firsts)
),
chosen AS MATERIALIZED (
    SELECT place, event_id, ordering_key, position, state, lane, bytes FROM (
        SELECT *, sum(bytes) OVER (ROWS UNBOUNDED PRECEDING) - bytes AS bytes_before
        FROM (SELECT place, event_id, ordering_key, position, state, lane, bytes FROM firsts UNION ALL SELECT place, event_id, ordering_key, position, state, lane, bytes FROM followers) AS candidates) AS summed
    WHERE bytes_before < $11
),
front AS MATERIALIZED (
    SELECT coalesce(min(available_at), (
        SELECT clock_timestamp() FROM chosen WHERE state = 'waiting' OR $3 IS NOT NULL LIMIT 1)) AS time
    FROM heads
), revealed AS (
    UPDATE "inbox_pending" p SET is_behind = false, available_at = CASE WHEN p.available_at < (SELECT time FROM front) THEN (SELECT time FROM front) ELSE p.available_at END WHERE p.ctid = ANY (ARRAY(
        SELECT next.place
        FROM (SELECT ordering_key, max(position) AS position FROM chosen WHERE ordering_key IS NOT NULL GROUP BY 1) AS p,
            LATERAL (SELECT q.ctid AS place, q.is_behind, q.available_at, q.lane FROM "inbox_pending" q WHERE q.consumer_group COLLATE "POSIX" = $1 AND q.state NOT IN ('dead', 'discarded', 'leased') AND q.ordering_key COLLATE "POSIX" = p.ordering_key
    AND q.position > p.position AND (q.state = 'waiting') IS TRUE ORDER BY q.position LIMIT 1) AS next
        WHERE CASE WHEN next.lane = $7 AND (next.is_behind OR next.available_at < (SELECT time FROM front))
            THEN next.place = (SELECT locked.ctid FROM "inbox_pending" locked WHERE locked.ctid = next.place FOR UPDATE SKIP LOCKED) END))
),
taken AS (
    UPDATE "inbox_pending" p SET state = 'running', is_behind = false,
    token = greatest(p.token + 1, (SELECT (date_part('epoch', clock_timestamp()) * 1000000)::bigint)), available_at = (SELECT clock_timestamp() + $12 * interval '1 microsecond')
WHERE p.ctid = ANY (ARRAY(SELECT place FROM chosen))
RETURNING p.event_id, p.state, p.attempts, p.token, p.message_id, p.error, p.subject, p.origin, p.ordering_key, p.lane, p.notes,
    (extract(epoch FROM p.published_at) * 1000000)::bigint, (date_part('epoch', p.created_at) * 1000000)::bigint,
    (date_part('epoch', p.available_at) * 1000000)::bigint, p.headers, p.payload, p.position, octet_length(current_setting('synchronous_standby_names'))::bigint,
        CASE WHEN p.event_id IN (SELECT event_id FROM chosen WHERE state = 'running') THEN 'running' ELSE 'waiting' END
), summary AS MATERIALIZED (
    SELECT count(*) AS scanned,
        count(*) FILTER (WHERE state_ahead = 'waiting' AND event_id NOT IN (SELECT event_id FROM chosen)) AS unhinted,
        pg_relation_size(to_regclass(E'"inbox_pending"')), (extract(epoch FROM (SELECT time FROM front)) * 1000000)::bigint AS front, (CASE WHEN $3 IS NULL THEN (SELECT p.lane FROM "inbox_pending" p
    WHERE p.consumer_group COLLATE "POSIX" = $1 AND p.state COLLATE "POSIX" = 'waiting' AND NOT p.is_behind AND p.lane COLLATE "POSIX" > '' AND true AND p.available_at IS NOT NULL
    ORDER BY p.lane COLLATE "POSIX" DESC LIMIT 1) END IS NOT NULL)::text
    FROM (SELECT event_id, state_ahead FROM seen LIMIT (
        SELECT CASE WHEN count(*) = (SELECT for_heads FROM room) THEN coalesce(max(number), 0) END FROM heads)) AS read
)
SELECT taken.*, summary.* FROM summary LEFT JOIN taken ON true

-- pending.take.interrupted_without_keys
-- ($1 group, $2 lease_floor, $3 limit, $4 max_bytes, $5 lease)
/* inbox: interrupted_without_keys */ WITH due AS MATERIALIZED (
    SELECT p.ctid AS place, p.ordering_key, octet_length(payload) + greatest(octet_length(headers) + octet_length(error) - 8192, 0) AS bytes FROM "inbox_pending" p WHERE p.consumer_group COLLATE "POSIX" = $1 AND p.state COLLATE "POSIX" = 'running' AND NOT p.is_behind
    AND p.available_at >= coalesce((timestamptz 'epoch' + $2 * interval '1 microsecond'), '-infinity') AND p.available_at <= now() ORDER BY p.available_at LIMIT $3 FOR UPDATE SKIP LOCKED)
UPDATE "inbox_pending" p SET state = 'running', is_behind = false,
    token = greatest(p.token + 1, (SELECT (date_part('epoch', clock_timestamp()) * 1000000)::bigint)), available_at = (SELECT clock_timestamp() + $5 * interval '1 microsecond')
WHERE p.ctid = ANY (ARRAY(SELECT place FROM due WHERE CASE WHEN CASE WHEN $2 IS NULL THEN (
    SELECT true FROM "inbox_pending" q WHERE q.consumer_group COLLATE "POSIX" = $1 AND q.state NOT IN ('dead', 'discarded', 'leased') AND q.ordering_key COLLATE "POSIX" >= ''
    ORDER BY q.ordering_key COLLATE "POSIX", q.position LIMIT 1) END IS NULL THEN (SELECT count(ordering_key) = 0 AND sum(bytes) <= $4 FROM due) END))
RETURNING p.event_id, p.state, p.attempts, p.token, p.message_id, p.error, p.subject, p.origin, p.ordering_key, p.lane, p.notes,
    (extract(epoch FROM p.published_at) * 1000000)::bigint, (date_part('epoch', p.created_at) * 1000000)::bigint,
    (date_part('epoch', p.available_at) * 1000000)::bigint, p.headers, p.payload, p.position, octet_length(current_setting('synchronous_standby_names'))::bigint,
    (SELECT pg_relation_size(to_regclass(E'"inbox_pending"'))), (CASE WHEN $2 IS NULL THEN (SELECT p.lane FROM "inbox_pending" p
    WHERE p.consumer_group COLLATE "POSIX" = $1 AND p.state COLLATE "POSIX" = 'waiting' AND NOT p.is_behind AND p.lane COLLATE "POSIX" > '' AND true AND p.available_at IS NOT NULL
    ORDER BY p.lane COLLATE "POSIX" DESC LIMIT 1) END IS NOT NULL)::text

-- pending.one_lane.probe
-- ($1 group, $2 lease_floor, $3 lane, $4 quota, $5 lane_floor)
/* inbox: probe */ SELECT ((SELECT true FROM "inbox_pending" p WHERE p.consumer_group COLLATE "POSIX" = $1 AND p.state COLLATE "POSIX" = 'running' AND NOT p.is_behind
    AND p.available_at >= coalesce((timestamptz 'epoch' + $2 * interval '1 microsecond'), '-infinity') AND p.available_at <= now() ORDER BY p.available_at LIMIT 1) IS TRUE)::text,
    (SELECT coalesce(string_agg(number::text, ' '), '') FROM (SELECT $3::text, $4::bigint, $5::bigint, 1) AS asked (lane, quota, floor, number) WHERE (SELECT true FROM "inbox_pending" p WHERE p.consumer_group COLLATE "POSIX" = $1 AND p.state COLLATE "POSIX" = 'waiting' AND NOT p.is_behind AND p.lane COLLATE "POSIX" = asked.lane
    AND p.available_at >= coalesce((timestamptz 'epoch' + asked.floor * interval '1 microsecond'), '-infinity') AND p.available_at <= now() ORDER BY p.available_at LIMIT 1)),
    (CASE WHEN $2 IS NULL THEN (
    SELECT true FROM "inbox_pending" q WHERE q.consumer_group COLLATE "POSIX" = $1 AND q.state NOT IN ('dead', 'discarded', 'leased') AND q.ordering_key COLLATE "POSIX" >= ''
    ORDER BY q.ordering_key COLLATE "POSIX", q.position LIMIT 1) END IS TRUE)::text, (CASE WHEN $2 IS NULL THEN (SELECT p.lane FROM "inbox_pending" p
    WHERE p.consumer_group COLLATE "POSIX" = $1 AND p.state COLLATE "POSIX" = 'waiting' AND NOT p.is_behind AND p.lane COLLATE "POSIX" > '' AND true AND p.available_at IS NOT NULL
    ORDER BY p.lane COLLATE "POSIX" DESC LIMIT 1) END IS NOT NULL)::text

-- pending.one_lane.any_unlocked
-- ($1 lane, $2 quota, $3 lane_floor, $4 group)
/* inbox: any_unlocked */ SELECT bytes::bigint FROM (SELECT due.* FROM (SELECT $1::text, $2::bigint, $3::bigint, 1) AS asked (lane, quota, floor, number), LATERAL (
    SELECT p.ctid AS place, p.ordering_key, octet_length(payload) + greatest(octet_length(headers) + octet_length(error) - 8192, 0) AS bytes
    FROM "inbox_pending" p WHERE p.consumer_group COLLATE "POSIX" = $4 AND p.state COLLATE "POSIX" = 'waiting' AND NOT p.is_behind AND p.lane COLLATE "POSIX" = asked.lane
    AND p.available_at >= coalesce((timestamptz 'epoch' + asked.floor * interval '1 microsecond'), '-infinity') AND p.available_at <= now() ORDER BY p.available_at LIMIT asked.quota FOR UPDATE SKIP LOCKED) AS due LIMIT 1) AS first

-- pending.one_lane.waiting_without_keys
-- ($1 lane, $2 quota, $3 lane_floor, $4 group, $5 limit, $6 lease_floor, $7 max_bytes, $8 lease)
/* inbox: waiting_without_keys */ WITH due AS MATERIALIZED (SELECT due.* FROM (SELECT $1::text, $2::bigint, $3::bigint, 1) AS asked (lane, quota, floor, number), LATERAL (
    SELECT p.ctid AS place, p.ordering_key, octet_length(payload) + greatest(octet_length(headers) + octet_length(error) - 8192, 0) AS bytes
    FROM "inbox_pending" p WHERE p.consumer_group COLLATE "POSIX" = $4 AND p.state COLLATE "POSIX" = 'waiting' AND NOT p.is_behind AND p.lane COLLATE "POSIX" = asked.lane
    AND p.available_at >= coalesce((timestamptz 'epoch' + asked.floor * interval '1 microsecond'), '-infinity') AND p.available_at <= now() ORDER BY p.available_at LIMIT asked.quota FOR UPDATE SKIP LOCKED) AS due LIMIT $5)
UPDATE "inbox_pending" p SET state = 'running', is_behind = false,
    token = greatest(p.token + 1, (SELECT (date_part('epoch', clock_timestamp()) * 1000000)::bigint)), available_at = (SELECT clock_timestamp() + $8 * interval '1 microsecond')
WHERE p.ctid = ANY (ARRAY(SELECT place FROM due WHERE CASE WHEN coalesce(CASE WHEN $6 IS NULL THEN (
    SELECT true FROM "inbox_pending" q WHERE q.consumer_group COLLATE "POSIX" = $4 AND q.state NOT IN ('dead', 'discarded', 'leased') AND q.ordering_key COLLATE "POSIX" >= ''
    ORDER BY q.ordering_key COLLATE "POSIX", q.position LIMIT 1) END, (SELECT true FROM "inbox_pending" p WHERE p.consumer_group COLLATE "POSIX" = $4 AND p.state COLLATE "POSIX" = 'running' AND NOT p.is_behind
    AND p.available_at >= coalesce((timestamptz 'epoch' + $6 * interval '1 microsecond'), '-infinity') AND p.available_at <= now() ORDER BY p.available_at LIMIT 1)) IS NULL THEN (SELECT count(ordering_key) = 0 AND sum(bytes) <= $7 FROM due) END))
RETURNING p.event_id, p.state, p.attempts, p.token, p.message_id, p.error, p.subject, p.origin, p.ordering_key, p.lane, p.notes,
    (extract(epoch FROM p.published_at) * 1000000)::bigint, (date_part('epoch', p.created_at) * 1000000)::bigint,
    (date_part('epoch', p.available_at) * 1000000)::bigint, p.headers, p.payload, p.position, octet_length(current_setting('synchronous_standby_names'))::bigint,
    (SELECT pg_relation_size(to_regclass(E'"inbox_pending"'))), (CASE WHEN $6 IS NULL THEN (SELECT p.lane FROM "inbox_pending" p
    WHERE p.consumer_group COLLATE "POSIX" = $4 AND p.state COLLATE "POSIX" = 'waiting' AND NOT p.is_behind AND p.lane COLLATE "POSIX" > '' AND true AND p.available_at IS NOT NULL
    ORDER BY p.lane COLLATE "POSIX" DESC LIMIT 1) END IS NOT NULL)::text

-- pending.many_lanes.probe
-- ($1 group, $2 lease_floor, $3 lanes, $4 quotas, $5 lane_floors)
/* inbox: probe */ SELECT ((SELECT true FROM "inbox_pending" p WHERE p.consumer_group COLLATE "POSIX" = $1 AND p.state COLLATE "POSIX" = 'running' AND NOT p.is_behind
    AND p.available_at >= coalesce((timestamptz 'epoch' + $2 * interval '1 microsecond'), '-infinity') AND p.available_at <= now() ORDER BY p.available_at LIMIT 1) IS TRUE)::text,
    (SELECT coalesce(string_agg(number::text, ' '), '') FROM (SELECT lane, quota::bigint, nullif(floor, '')::bigint, number
    FROM unnest((SELECT $3::text[]), (SELECT $4::text[]), (SELECT $5::text[]))
        WITH ORDINALITY AS given (lane, quota, floor, number)) AS asked (lane, quota, floor, number) WHERE (SELECT true FROM "inbox_pending" p WHERE p.consumer_group COLLATE "POSIX" = $1 AND p.state COLLATE "POSIX" = 'waiting' AND NOT p.is_behind AND p.lane COLLATE "POSIX" = asked.lane
    AND p.available_at >= coalesce((timestamptz 'epoch' + asked.floor * interval '1 microsecond'), '-infinity') AND p.available_at <= now() ORDER BY p.available_at LIMIT 1)),
    (CASE WHEN $2 IS NULL THEN (
    SELECT true FROM "inbox_pending" q WHERE q.consumer_group COLLATE "POSIX" = $1 AND q.state NOT IN ('dead', 'discarded', 'leased') AND q.ordering_key COLLATE "POSIX" >= ''
    ORDER BY q.ordering_key COLLATE "POSIX", q.position LIMIT 1) END IS TRUE)::text, (CASE WHEN $2 IS NULL THEN (SELECT p.lane FROM "inbox_pending" p
    WHERE p.consumer_group COLLATE "POSIX" = $1 AND p.state COLLATE "POSIX" = 'waiting' AND NOT p.is_behind AND p.lane COLLATE "POSIX" > '' AND true AND p.available_at IS NOT NULL
    ORDER BY p.lane COLLATE "POSIX" DESC LIMIT 1) END IS NOT NULL)::text

-- pending.many_lanes.any_unlocked
-- ($1 lanes, $2 quotas, $3 lane_floors, $4 group)
/* inbox: any_unlocked */ SELECT bytes::bigint FROM (SELECT due.* FROM (SELECT lane, quota::bigint, nullif(floor, '')::bigint, number
    FROM unnest((SELECT $1::text[]), (SELECT $2::text[]), (SELECT $3::text[]))
        WITH ORDINALITY AS given (lane, quota, floor, number)) AS asked (lane, quota, floor, number), LATERAL (
    SELECT p.ctid AS place, p.ordering_key, octet_length(payload) + greatest(octet_length(headers) + octet_length(error) - 8192, 0) AS bytes
    FROM "inbox_pending" p WHERE p.consumer_group COLLATE "POSIX" = $4 AND p.state COLLATE "POSIX" = 'waiting' AND NOT p.is_behind AND p.lane COLLATE "POSIX" = asked.lane
    AND p.available_at >= coalesce((timestamptz 'epoch' + asked.floor * interval '1 microsecond'), '-infinity') AND p.available_at <= now() ORDER BY p.available_at LIMIT asked.quota FOR UPDATE SKIP LOCKED) AS due LIMIT 1) AS first

-- pending.many_lanes.waiting_without_keys
-- ($1 lanes, $2 quotas, $3 lane_floors, $4 group, $5 limit, $6 lease_floor, $7 max_bytes, $8 lease)
/* inbox: waiting_without_keys */ WITH due AS MATERIALIZED (SELECT due.* FROM (SELECT lane, quota::bigint, nullif(floor, '')::bigint, number
    FROM unnest((SELECT $1::text[]), (SELECT $2::text[]), (SELECT $3::text[]))
        WITH ORDINALITY AS given (lane, quota, floor, number)) AS asked (lane, quota, floor, number), LATERAL (
    SELECT p.ctid AS place, p.ordering_key, octet_length(payload) + greatest(octet_length(headers) + octet_length(error) - 8192, 0) AS bytes
    FROM "inbox_pending" p WHERE p.consumer_group COLLATE "POSIX" = $4 AND p.state COLLATE "POSIX" = 'waiting' AND NOT p.is_behind AND p.lane COLLATE "POSIX" = asked.lane
    AND p.available_at >= coalesce((timestamptz 'epoch' + asked.floor * interval '1 microsecond'), '-infinity') AND p.available_at <= now() ORDER BY p.available_at LIMIT asked.quota FOR UPDATE SKIP LOCKED) AS due LIMIT $5)
UPDATE "inbox_pending" p SET state = 'running', is_behind = false,
    token = greatest(p.token + 1, (SELECT (date_part('epoch', clock_timestamp()) * 1000000)::bigint)), available_at = (SELECT clock_timestamp() + $8 * interval '1 microsecond')
WHERE p.ctid = ANY (ARRAY(SELECT place FROM due WHERE CASE WHEN coalesce(CASE WHEN $6 IS NULL THEN (
    SELECT true FROM "inbox_pending" q WHERE q.consumer_group COLLATE "POSIX" = $4 AND q.state NOT IN ('dead', 'discarded', 'leased') AND q.ordering_key COLLATE "POSIX" >= ''
    ORDER BY q.ordering_key COLLATE "POSIX", q.position LIMIT 1) END, (SELECT true FROM "inbox_pending" p WHERE p.consumer_group COLLATE "POSIX" = $4 AND p.state COLLATE "POSIX" = 'running' AND NOT p.is_behind
    AND p.available_at >= coalesce((timestamptz 'epoch' + $6 * interval '1 microsecond'), '-infinity') AND p.available_at <= now() ORDER BY p.available_at LIMIT 1)) IS NULL THEN (SELECT count(ordering_key) = 0 AND sum(bytes) <= $7 FROM due) END))
RETURNING p.event_id, p.state, p.attempts, p.token, p.message_id, p.error, p.subject, p.origin, p.ordering_key, p.lane, p.notes,
    (extract(epoch FROM p.published_at) * 1000000)::bigint, (date_part('epoch', p.created_at) * 1000000)::bigint,
    (date_part('epoch', p.available_at) * 1000000)::bigint, p.headers, p.payload, p.position, octet_length(current_setting('synchronous_standby_names'))::bigint,
    (SELECT pg_relation_size(to_regclass(E'"inbox_pending"'))), (CASE WHEN $6 IS NULL THEN (SELECT p.lane FROM "inbox_pending" p
    WHERE p.consumer_group COLLATE "POSIX" = $4 AND p.state COLLATE "POSIX" = 'waiting' AND NOT p.is_behind AND p.lane COLLATE "POSIX" > '' AND true AND p.available_at IS NOT NULL
    ORDER BY p.lane COLLATE "POSIX" DESC LIMIT 1) END IS NOT NULL)::text

-- pending.ordering.set_hints
-- ($1 lane, $2 quota, $3 lane_floor, $4 group, $5 scan_limit, $6 key_floors)
/* inbox: set_hints */ WITH seen AS MATERIALIZED (
    SELECT p.ctid AS place, p.ordering_key, p.position FROM (SELECT $1::text, $2::bigint, $3::bigint, 1) AS asked (lane, quota, floor, number), "inbox_pending" p WHERE p.consumer_group COLLATE "POSIX" = $4 AND p.state COLLATE "POSIX" = 'waiting' AND NOT p.is_behind AND p.lane COLLATE "POSIX" = asked.lane
    AND p.available_at >= coalesce((timestamptz 'epoch' + asked.floor * interval '1 microsecond'), '-infinity') AND p.available_at <= now() ORDER BY p.available_at LIMIT $5
), keys AS MATERIALIZED (
    SELECT p.places, CASE WHEN front.state = 'waiting' THEN front.place ELSE p.places[1] END AS witness
    FROM (SELECT ordering_key, min(position) AS position, array_agg(place ORDER BY position) AS places
        FROM seen WHERE ordering_key IS NOT NULL GROUP BY 1) AS p
    LEFT JOIN LATERAL (SELECT q.ctid AS place, q.state FROM "inbox_pending" q WHERE q.consumer_group COLLATE "POSIX" = $4 AND q.state NOT IN ('dead', 'discarded', 'leased') AND q.ordering_key COLLATE "POSIX" = p.ordering_key
    AND q.position >= coalesce(((SELECT CASE WHEN $6 IS NOT NULL THEN $6::jsonb -> concat_ws(' ', (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint, CASE WHEN to_regproc('aurora_version') IS NULL THEN pg_last_wal_replay_lsn() END,
             (SELECT oid FROM pg_database WHERE datname = current_database()),
             pg_relation_filenode(to_regclass(E'"inbox_pending"')), pg_relation_filenode(to_regclass(E'"inbox_events"'))) END) ->> p.ordering_key)::bigint,
    '-9223372036854775808') AND q.position < p.position ORDER BY q.position DESC LIMIT 1) AS front ON true
), behind AS MATERIALIZED (
    SELECT unnest(array_remove(places, witness)) AS place FROM keys
    WHERE CASE WHEN places <> ARRAY[witness] THEN keys.witness = (SELECT locked.ctid FROM "inbox_pending" locked WHERE locked.ctid = keys.witness FOR UPDATE SKIP LOCKED) END
), hinted AS (
    UPDATE "inbox_pending" SET is_behind = true
    WHERE ctid = ANY (ARRAY(SELECT place FROM behind WHERE behind.place = (SELECT locked.ctid FROM "inbox_pending" locked WHERE locked.ctid = behind.place FOR UPDATE SKIP LOCKED))) RETURNING 1
)
SELECT count(*) FROM hinted

-- pending.ordering.clear_hints
-- ($1 ids, $2 group)
/* inbox: clear_hints */ UPDATE "inbox_pending" p SET is_behind = false FROM (SELECT unnest(ARRAY(SELECT unnest($1::uuid[]))) LIMIT (SELECT NULL::bigint)) AS wanted (id) WHERE p.event_id = ANY (ARRAY[wanted.id]) AND (p.consumer_group = $2) IS TRUE
    AND p.created_at <= ANY (ARRAY['infinity', now(), CASE WHEN wanted.id IS NOT NULL THEN now() END])

-- pending.ordering.sweep
-- ($1 first_key, $2 group, $3 limit)
/* inbox: sweep */ WITH RECURSIVE heads AS (
    SELECT 1 AS number, * FROM (SELECT q.ctid AS place, q.ordering_key, q.is_behind FROM "inbox_pending" q
WHERE q.consumer_group COLLATE "POSIX" = $2 AND q.state NOT IN ('dead', 'discarded', 'leased') AND q.ordering_key COLLATE "POSIX" >= $1
ORDER BY q.ordering_key COLLATE "POSIX", q.position LIMIT 1) AS head
    UNION ALL
    SELECT number + 1, head.* FROM heads, LATERAL (SELECT q.ctid AS place, q.ordering_key, q.is_behind FROM "inbox_pending" q
WHERE q.consumer_group COLLATE "POSIX" = $2 AND q.state NOT IN ('dead', 'discarded', 'leased') AND q.ordering_key COLLATE "POSIX" > heads.ordering_key
ORDER BY q.ordering_key COLLATE "POSIX", q.position LIMIT 1) AS head WHERE number < $3
), cleared AS (
    UPDATE "inbox_pending" SET is_behind = false
    WHERE ctid = ANY (ARRAY(SELECT place FROM heads WHERE CASE WHEN is_behind THEN heads.place = (SELECT locked.ctid FROM "inbox_pending" locked WHERE locked.ctid = heads.place FOR UPDATE SKIP LOCKED) END))
    RETURNING 1
)
SELECT (SELECT ordering_key FROM heads WHERE number = $3), (SELECT count(*) FROM cleared)

-- pending.ordering.after_removal
-- ($1 key, $2 position, $3 group)
/* inbox: after_removal */ UPDATE "inbox_pending" p SET is_behind = false, available_at = CASE WHEN p.available_at < clock_timestamp() THEN clock_timestamp() ELSE p.available_at END FROM (SELECT unnest(ARRAY(
    SELECT next.event_id FROM (SELECT $1::text COLLATE "C" AS ordering_key, $2::bigint AS position) AS p,
        LATERAL (SELECT q.event_id FROM "inbox_pending" q WHERE q.consumer_group COLLATE "POSIX" = $3 AND q.state NOT IN ('dead', 'discarded', 'leased') AND q.ordering_key COLLATE "POSIX" = p.ordering_key
    AND q.position > p.position AND (q.state = 'waiting') IS TRUE ORDER BY q.position LIMIT 1) AS next)) LIMIT (SELECT NULL::bigint)) AS wanted (id) WHERE p.event_id = ANY (ARRAY[wanted.id]) AND (p.consumer_group = $3) IS TRUE
    AND p.created_at <= ANY (ARRAY['infinity', now(), CASE WHEN wanted.id IS NOT NULL THEN now() END])

-- pending.ordering.after_discard
-- ($1 ids, $2 group)
/* inbox: after_discard */ UPDATE "inbox_pending" p SET is_behind = false, available_at = CASE WHEN p.available_at < clock_timestamp() THEN clock_timestamp() ELSE p.available_at END FROM (SELECT unnest(ARRAY(
    SELECT next.event_id FROM (
        SELECT p.ordering_key, p.position,
            lead(p.position, 1, 9223372036854775807) OVER (PARTITION BY p.ordering_key ORDER BY p.position) AS until
        FROM "inbox_pending" p, (SELECT unnest(ARRAY(SELECT unnest($1::uuid[]))) LIMIT (SELECT NULL::bigint)) AS wanted (id) WHERE p.event_id = ANY (ARRAY[wanted.id]) AND (p.consumer_group = $2) IS TRUE
    AND p.created_at <= ANY (ARRAY['infinity', now(), CASE WHEN wanted.id IS NOT NULL THEN now() END])
    ) AS p, LATERAL (
        SELECT q.event_id FROM "inbox_pending" q
        WHERE q.consumer_group COLLATE "POSIX" = $2 AND q.state NOT IN ('dead', 'discarded', 'leased') AND q.ordering_key COLLATE "POSIX" = p.ordering_key AND q.position > p.position AND q.position < p.until
            AND (q.state = 'waiting') IS TRUE
        ORDER BY q.position LIMIT 1
    ) AS next)) LIMIT (SELECT NULL::bigint)) AS wanted (id) WHERE p.event_id = ANY (ARRAY[wanted.id]) AND (p.consumer_group = $2) IS TRUE
    AND p.created_at <= ANY (ARRAY['infinity', now(), CASE WHEN wanted.id IS NOT NULL THEN now() END])

-- pending.ordering.blocked_keys
-- ($1 keys, $2 group)
/* inbox: blocked_keys */ SELECT asked.key FROM unnest((SELECT $1::text[])) AS asked (key),
    LATERAL (SELECT FROM "inbox_pending" q WHERE q.consumer_group COLLATE "POSIX" = $2 AND q.state NOT IN ('dead', 'discarded', 'leased') AND q.ordering_key COLLATE "POSIX" = asked.key ORDER BY q.position DESC LIMIT 1) AS last

-- pending.hand_over
-- ($1 group, $2 keys, $3 ids, $4 last_positions, $5 lane, $6 front, $7 lease_floor, $8 interrupted, $9 tokens)
/* inbox: hand_over */ WITH rivals AS MATERIALIZED (
    SELECT * FROM (SELECT p.ctid AS place, p.event_id, p.ordering_key, p.token, p.available_at
FROM "inbox_pending" p WHERE p.consumer_group COLLATE "POSIX" = $1 AND p.state COLLATE "POSIX" = 'running' AND NOT p.is_behind AND (p.ordering_key IN (SELECT unnest($2))) IS TRUE) AS running WHERE token <> 0 AND event_id NOT IN (SELECT unnest($3::uuid[]))
), revoked AS (
    UPDATE "inbox_pending" SET token = 0 WHERE ctid = ANY (ARRAY(
        SELECT place FROM rivals WHERE CASE WHEN available_at <= now() THEN rivals.place = (SELECT locked.ctid FROM "inbox_pending" locked WHERE locked.ctid = rivals.place FOR UPDATE SKIP LOCKED) END))
    RETURNING event_id
), successors AS MATERIALIZED (
    SELECT next.*, p.ordering_key
    FROM (SELECT unnest($2::text[]) COLLATE "C" AS ordering_key, unnest($4::bigint[]) AS position) AS p,
        LATERAL (SELECT q.ctid AS place, q.event_id, q.is_behind, q.available_at, q.lane FROM "inbox_pending" q WHERE q.consumer_group COLLATE "POSIX" = $1 AND q.state NOT IN ('dead', 'discarded', 'leased') AND q.ordering_key COLLATE "POSIX" = p.ordering_key
    AND q.position > p.position AND (q.state = 'waiting') IS TRUE ORDER BY q.position LIMIT 1) AS next
    WHERE next.is_behind OR next.available_at < CASE WHEN next.lane = $5 THEN (timestamptz 'epoch' + $6 * interval '1 microsecond') ELSE clock_timestamp() END
), revealed AS (
    UPDATE "inbox_pending" p SET is_behind = false, available_at = CASE WHEN p.available_at < clock_timestamp() THEN clock_timestamp() ELSE p.available_at END
    WHERE p.ctid = ANY (ARRAY(SELECT place FROM successors WHERE successors.place = (SELECT locked.ctid FROM "inbox_pending" locked WHERE locked.ctid = successors.place FOR UPDATE SKIP LOCKED))) RETURNING p.event_id
), busy AS MATERIALIZED (
    SELECT ordering_key FROM rivals WHERE event_id NOT IN (SELECT event_id FROM revoked)
    UNION SELECT ordering_key FROM successors
    WHERE (is_behind OR $7 IS NOT NULL) AND event_id NOT IN (SELECT event_id FROM revealed)
), undone AS (
    UPDATE "inbox_pending" p SET token = 0, available_at = clock_timestamp(),
        state = CASE WHEN p.event_id = ANY ($8::uuid[]) THEN 'running' ELSE 'waiting' END
    FROM (SELECT * FROM unnest((SELECT $3::uuid[]), (SELECT $9::bigint[])) LIMIT (SELECT NULL::bigint)) AS lease (event_id, token) WHERE EXISTS (SELECT FROM busy) AND p.event_id = ANY (ARRAY[lease.event_id]) AND (p.consumer_group = $1) IS TRUE
    AND p.created_at <= ANY (ARRAY['infinity', now(), CASE WHEN lease.event_id IS NOT NULL THEN now() END])
        AND (p.token = lease.token AND p.ordering_key IN (SELECT ordering_key FROM busy)) IS TRUE
)
SELECT ordering_key FROM busy

-- pending.hand_over_within_bounds
-- ($1 keys, $2 group, $3 key_floors, $4 ids, $5 last_positions, $6 lane, $7 front, $8 lease_floor, $9 interrupted, $10 tokens)
/* inbox: hand_over */ WITH rivals AS MATERIALIZED (
    SELECT * FROM (SELECT p.* FROM unnest((SELECT $1::text[])) AS asked (key), LATERAL (
    SELECT ctid AS place, event_id, ordering_key, token, available_at FROM "inbox_pending"
    WHERE consumer_group COLLATE "POSIX" = $2 AND ordering_key COLLATE "POSIX" = asked.key
        AND position >= coalesce(((SELECT CASE WHEN $3 IS NOT NULL THEN $3::jsonb -> concat_ws(' ', (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint, CASE WHEN to_regproc('aurora_version') IS NULL THEN pg_last_wal_replay_lsn() END,
             (SELECT oid FROM pg_database WHERE datname = current_database()),
             pg_relation_filenode(to_regclass(E'"inbox_pending"')), pg_relation_filenode(to_regclass(E'"inbox_events"'))) END) ->> asked.key)::bigint,
    '-9223372036854775808') AND (state = 'running') IS TRUE AND is_behind IS NOT TRUE OFFSET 0) AS p) AS running WHERE token <> 0 AND event_id NOT IN (SELECT unnest($4::uuid[]))
), revoked AS (
    UPDATE "inbox_pending" SET token = 0 WHERE ctid = ANY (ARRAY(
        SELECT place FROM rivals WHERE CASE WHEN available_at <= now() THEN rivals.place = (SELECT locked.ctid FROM "inbox_pending" locked WHERE locked.ctid = rivals.place FOR UPDATE SKIP LOCKED) END))
    RETURNING event_id
), successors AS MATERIALIZED (
    SELECT next.*, p.ordering_key
    FROM (SELECT unnest($1::text[]) COLLATE "C" AS ordering_key, unnest($5::bigint[]) AS position) AS p,
        LATERAL (SELECT q.ctid AS place, q.event_id, q.is_behind, q.available_at, q.lane FROM "inbox_pending" q WHERE q.consumer_group COLLATE "POSIX" = $2 AND q.state NOT IN ('dead', 'discarded', 'leased') AND q.ordering_key COLLATE "POSIX" = p.ordering_key
    AND q.position > p.position AND (q.state = 'waiting') IS TRUE ORDER BY q.position LIMIT 1) AS next
    WHERE next.is_behind OR next.available_at < CASE WHEN next.lane = $6 THEN (timestamptz 'epoch' + $7 * interval '1 microsecond') ELSE clock_timestamp() END
), revealed AS (
    UPDATE "inbox_pending" p SET is_behind = false, available_at = CASE WHEN p.available_at < clock_timestamp() THEN clock_timestamp() ELSE p.available_at END
    WHERE p.ctid = ANY (ARRAY(SELECT place FROM successors WHERE successors.place = (SELECT locked.ctid FROM "inbox_pending" locked WHERE locked.ctid = successors.place FOR UPDATE SKIP LOCKED))) RETURNING p.event_id
), busy AS MATERIALIZED (
    SELECT ordering_key FROM rivals WHERE event_id NOT IN (SELECT event_id FROM revoked)
    UNION SELECT ordering_key FROM successors
    WHERE (is_behind OR $8 IS NOT NULL) AND event_id NOT IN (SELECT event_id FROM revealed)
), undone AS (
    UPDATE "inbox_pending" p SET token = 0, available_at = clock_timestamp(),
        state = CASE WHEN p.event_id = ANY ($9::uuid[]) THEN 'running' ELSE 'waiting' END
    FROM (SELECT * FROM unnest((SELECT $4::uuid[]), (SELECT $10::bigint[])) LIMIT (SELECT NULL::bigint)) AS lease (event_id, token) WHERE EXISTS (SELECT FROM busy) AND p.event_id = ANY (ARRAY[lease.event_id]) AND (p.consumer_group = $2) IS TRUE
    AND p.created_at <= ANY (ARRAY['infinity', now(), CASE WHEN lease.event_id IS NOT NULL THEN now() END])
        AND (p.token = lease.token AND p.ordering_key IN (SELECT ordering_key FROM busy)) IS TRUE
)
SELECT ordering_key FROM busy

-- pending.insert.park
-- ($1 group, $2 payloads, $3 ids, $4 state, $5 attempts, $6 token, $7 message_id, $8 error, $9 subject, $10 origin, $11 ordering_key, $12 role, $13 headers, $14 payload_start, $15 payload_length, $16 delay, $17 published_at, $18 lane, $19 notes)
/* inbox: park */ WITH parked AS (
    INSERT INTO "inbox_pending" AS p (consumer_group, event_id, state, attempts, token, message_id, error, subject, origin, ordering_key, headers, payload,
    available_at, published_at, lane, notes, is_behind, is_enqueued)
    SELECT $1, event_id, coalesce(state, 'waiting'), coalesce(attempts, '0')::bigint, coalesce(token, '0')::bigint,
    coalesce(message_id, ''), coalesce(error, ''), coalesce(subject, ''), coalesce(origin, ''),
    CASE WHEN coalesce(role, '') <> '' THEN coalesce(ordering_key, '') END, coalesce(headers, '[]'),
    substr($2, coalesce(payload_start, '0')::int + 1, coalesce(payload_length, '0')::int),
    clock_timestamp() + nullif(coalesce(delay, '0'), '')::bigint * interval '1 microsecond', (timestamptz 'epoch' + nullif(coalesce(published_at, ''), '')::bigint * interval '1 microsecond'),
    coalesce(lane, ''), coalesce(notes, ''), coalesce(role, '') = 'behind', false FROM (SELECT unnest((SELECT $3::uuid[])) AS event_id,
    unnest((SELECT $4::text[])) AS state, unnest((SELECT $5::text[])) AS attempts,
    unnest((SELECT $6::text[])) AS token, unnest((SELECT $7::text[])) AS message_id,
    unnest((SELECT $8::text[])) AS error, unnest((SELECT $9::text[])) AS subject,
    unnest((SELECT $10::text[])) AS origin, unnest((SELECT $11::text[])) AS ordering_key,
    unnest((SELECT $12::text[])) AS role, unnest((SELECT $13::text[])) AS headers,
    unnest((SELECT $14::text[])) AS payload_start, unnest((SELECT $15::text[])) AS payload_length,
    unnest((SELECT $16::text[])) AS delay, unnest((SELECT $17::text[])) AS published_at,
    unnest((SELECT $18::text[])) AS lane, unnest((SELECT $19::text[])) AS notes) AS given
    ON CONFLICT (event_id, consumer_group) DO UPDATE SET
    state = excluded.state, attempts = excluded.attempts, available_at = excluded.available_at,
    token = excluded.token, message_id = excluded.message_id, error = excluded.error,
    published_at = excluded.published_at, subject = excluded.subject, origin = excluded.origin,
    ordering_key = excluded.ordering_key, headers = excluded.headers, payload = excluded.payload,
    created_at = excluded.created_at, position = excluded.position, is_behind = excluded.is_behind,
    is_enqueued = excluded.is_enqueued, lane = excluded.lane, notes = excluded.notes
WHERE p.state IN ('waiting', 'dead') OR p.token = excluded.token OR p.available_at <= clock_timestamp() RETURNING p.event_id
)
SELECT txid_current_if_assigned(), pg_backend_pid()::bigint, octet_length(current_setting('synchronous_standby_names'))::bigint, string_agg(uuid_send(event_id), ''), pg_relation_size(to_regclass(E'"inbox_pending"')) FROM parked

-- pending.insert.count_fingerprints
-- ()
/* inbox: count_fingerprints */ SELECT count(*) FILTER (WHERE attname = 'fingerprint') FROM pg_attribute WHERE attrelid = to_regclass(E'"inbox_events"')
HAVING count(*) > 0

-- pending.with_fingerprints.enqueue_one
-- ($1 id, $2 skips_pending, $3 group, $4 fingerprint, $5 message_id, $6 subject, $7 origin, $8 headers, $9 payload, $10 delay, $11 published_at, $12 ordering_key, $13 lane, $14 notes)
/* inbox: enqueue_one */ WITH found AS MATERIALIZED (SELECT p.event_id, p.state, p.available_at <= clock_timestamp() AS is_due, generate_series(1, (SELECT 1))
FROM "inbox_pending" p WHERE (SELECT $2 = 1 AND current_setting('transaction_isolation') <> 'serializable') AND p.event_id = ANY (ARRAY[$1::uuid]) AND (p.consumer_group = $3) IS TRUE
ORDER BY p.event_id LIMIT (SELECT cardinality(ARRAY[$1::uuid]))), claimed AS (
    INSERT INTO "inbox_events" (consumer_group, event_id, fingerprint)
SELECT $3, event_id, nullif(fingerprint, '00000000-0000-0000-0000-000000000000') FROM (SELECT $1::uuid, $4::uuid) AS new (event_id, fingerprint)
WHERE event_id NOT IN (SELECT event_id FROM found WHERE state <> 'leased' OR NOT is_due)
ON CONFLICT (event_id, consumer_group) DO NOTHING RETURNING event_id
), parked AS (
    INSERT INTO "inbox_pending" AS p (consumer_group, event_id, state, attempts, token, message_id, subject, origin, headers,
        payload, available_at, published_at, ordering_key, lane, notes, is_enqueued)
    SELECT $3, event_id, 'waiting', 0, 0, $5, $6, $7, $8,
        $9, clock_timestamp() + $10 * interval '1 microsecond', (timestamptz 'epoch' + $11 * interval '1 microsecond'), $12, $13, $14, true
    FROM claimed ON CONFLICT (event_id, consumer_group) DO UPDATE SET
    state = excluded.state, attempts = excluded.attempts, available_at = excluded.available_at,
    token = excluded.token, message_id = excluded.message_id, error = excluded.error,
    published_at = excluded.published_at, subject = excluded.subject, origin = excluded.origin,
    ordering_key = excluded.ordering_key, headers = excluded.headers, payload = excluded.payload,
    created_at = excluded.created_at, position = excluded.position, is_behind = excluded.is_behind,
    is_enqueued = excluded.is_enqueued, lane = excluded.lane, notes = excluded.notes
WHERE p.state IN ('waiting', 'dead') OR p.token = excluded.token OR p.available_at <= clock_timestamp() RETURNING p.event_id
)
SELECT txid_current_if_assigned(), pg_backend_pid()::bigint, octet_length(current_setting('synchronous_standby_names'))::bigint, string_agg(uuid_send(event_id), ''), (SELECT string_agg(uuid_send(event_id), '') FROM found WHERE state = 'leased'), pg_relation_size(to_regclass(E'"inbox_pending"')), pg_try_advisory_xact_lock(txid_current_if_assigned() # 7597117852314763264)::text,
    CASE WHEN count(*) < (SELECT count(*) FROM claimed)
        THEN current_setting('inbox: a message was leased while it was being enqueued') END
FROM parked

-- pending.with_fingerprints.enqueue_batch
-- ($1 sorted_ids, $2 skips_pending, $3 group, $4 fingerprints, $5 payloads, $6 ids, $7 state, $8 attempts, $9 token, $10 message_id, $11 error, $12 subject, $13 origin, $14 ordering_key, $15 role, $16 headers, $17 payload_start, $18 payload_length, $19 delay, $20 published_at, $21 lane, $22 notes)
/* inbox: enqueue_batch */ WITH found AS MATERIALIZED (SELECT p.event_id, p.state, p.available_at <= clock_timestamp() AS is_due, generate_series(1, (SELECT 1))
FROM "inbox_pending" p WHERE (SELECT $2 = 1 AND current_setting('transaction_isolation') <> 'serializable') AND p.event_id = ANY ((SELECT $1::uuid[])::uuid[]) AND (p.consumer_group = $3) IS TRUE
ORDER BY p.event_id LIMIT (SELECT cardinality((SELECT $1::uuid[])::uuid[]))), claimed AS (
    INSERT INTO "inbox_events" (consumer_group, event_id, fingerprint)
SELECT $3, event_id, nullif(fingerprint, '00000000-0000-0000-0000-000000000000') FROM (SELECT unnest((SELECT $1::uuid[])), unnest((SELECT $4::uuid[]))) AS new (event_id, fingerprint)
WHERE event_id NOT IN (SELECT event_id FROM found WHERE state <> 'leased' OR NOT is_due)
ON CONFLICT (event_id, consumer_group) DO NOTHING RETURNING event_id
), inserted AS (
    INSERT INTO "inbox_pending" AS p (consumer_group, event_id, state, attempts, token, message_id, error, subject, origin, ordering_key, headers, payload,
    available_at, published_at, lane, notes, is_behind, is_enqueued)
SELECT $3, event_id, coalesce(state, 'waiting'), coalesce(attempts, '0')::bigint, coalesce(token, '0')::bigint,
    coalesce(message_id, ''), coalesce(error, ''), coalesce(subject, ''), coalesce(origin, ''),
    CASE WHEN coalesce(role, '') <> '' THEN coalesce(ordering_key, '') END, coalesce(headers, '[]'),
    substr($5, coalesce(payload_start, '0')::int + 1, coalesce(payload_length, '0')::int),
    clock_timestamp() + nullif(coalesce(delay, '0'), '')::bigint * interval '1 microsecond', (timestamptz 'epoch' + nullif(coalesce(published_at, ''), '')::bigint * interval '1 microsecond'),
    coalesce(lane, ''), coalesce(notes, ''), coalesce(role, '') = 'behind' AND (SELECT count(*) = cardinality($6::uuid[]) FROM claimed), true FROM (SELECT unnest((SELECT $6::uuid[])) AS event_id,
    unnest((SELECT $7::text[])) AS state, unnest((SELECT $8::text[])) AS attempts,
    unnest((SELECT $9::text[])) AS token, unnest((SELECT $10::text[])) AS message_id,
    unnest((SELECT $11::text[])) AS error, unnest((SELECT $12::text[])) AS subject,
    unnest((SELECT $13::text[])) AS origin, unnest((SELECT $14::text[])) AS ordering_key,
    unnest((SELECT $15::text[])) AS role, unnest((SELECT $16::text[])) AS headers,
    unnest((SELECT $17::text[])) AS payload_start, unnest((SELECT $18::text[])) AS payload_length,
    unnest((SELECT $19::text[])) AS delay, unnest((SELECT $20::text[])) AS published_at,
    unnest((SELECT $21::text[])) AS lane, unnest((SELECT $22::text[])) AS notes) AS given
WHERE ((SELECT $2 = 1 AND current_setting('transaction_isolation') <> 'serializable') AND NOT EXISTS (SELECT FROM found WHERE state = 'leased')) AND ((SELECT count(*) = cardinality($6::uuid[]) FROM claimed) OR event_id IN (SELECT event_id FROM claimed)) IS TRUE RETURNING p.event_id
), replaced AS (
    INSERT INTO "inbox_pending" AS p (consumer_group, event_id, state, attempts, token, message_id, error, subject, origin, ordering_key, headers, payload,
    available_at, published_at, lane, notes, is_behind, is_enqueued)
SELECT $3, event_id, coalesce(state, 'waiting'), coalesce(attempts, '0')::bigint, coalesce(token, '0')::bigint,
    coalesce(message_id, ''), coalesce(error, ''), coalesce(subject, ''), coalesce(origin, ''),
    CASE WHEN coalesce(role, '') <> '' THEN coalesce(ordering_key, '') END, coalesce(headers, '[]'),
    substr($5, coalesce(payload_start, '0')::int + 1, coalesce(payload_length, '0')::int),
    clock_timestamp() + nullif(coalesce(delay, '0'), '')::bigint * interval '1 microsecond', (timestamptz 'epoch' + nullif(coalesce(published_at, ''), '')::bigint * interval '1 microsecond'),
    coalesce(lane, ''), coalesce(notes, ''), coalesce(role, '') = 'behind' AND (SELECT count(*) = cardinality($6::uuid[]) FROM claimed), true FROM (SELECT unnest((SELECT $6::uuid[])) AS event_id,
    unnest((SELECT $7::text[])) AS state, unnest((SELECT $8::text[])) AS attempts,
    unnest((SELECT $9::text[])) AS token, unnest((SELECT $10::text[])) AS message_id,
    unnest((SELECT $11::text[])) AS error, unnest((SELECT $12::text[])) AS subject,
    unnest((SELECT $13::text[])) AS origin, unnest((SELECT $14::text[])) AS ordering_key,
    unnest((SELECT $15::text[])) AS role, unnest((SELECT $16::text[])) AS headers,
    unnest((SELECT $17::text[])) AS payload_start, unnest((SELECT $18::text[])) AS payload_length,
    unnest((SELECT $19::text[])) AS delay, unnest((SELECT $20::text[])) AS published_at,
    unnest((SELECT $21::text[])) AS lane, unnest((SELECT $22::text[])) AS notes) AS given
WHERE NOT ((SELECT $2 = 1 AND current_setting('transaction_isolation') <> 'serializable') AND NOT EXISTS (SELECT FROM found WHERE state = 'leased')) AND ((SELECT count(*) = cardinality($6::uuid[]) FROM claimed) OR event_id IN (SELECT event_id FROM claimed)) IS TRUE ON CONFLICT (event_id, consumer_group) DO UPDATE SET
    state = excluded.state, attempts = excluded.attempts, available_at = excluded.available_at,
    token = excluded.token, message_id = excluded.message_id, error = excluded.error,
    published_at = excluded.published_at, subject = excluded.subject, origin = excluded.origin,
    ordering_key = excluded.ordering_key, headers = excluded.headers, payload = excluded.payload,
    created_at = excluded.created_at, position = excluded.position, is_behind = excluded.is_behind,
    is_enqueued = excluded.is_enqueued, lane = excluded.lane, notes = excluded.notes
WHERE p.state IN ('waiting', 'dead') OR p.token = excluded.token OR p.available_at <= clock_timestamp() RETURNING p.event_id
), parked AS (SELECT event_id FROM inserted UNION ALL SELECT event_id FROM replaced)
SELECT txid_current_if_assigned(), pg_backend_pid()::bigint, octet_length(current_setting('synchronous_standby_names'))::bigint, string_agg(uuid_send(event_id), ''), (SELECT string_agg(uuid_send(event_id), '') FROM found WHERE state = 'leased'), pg_relation_size(to_regclass(E'"inbox_pending"')), pg_try_advisory_xact_lock(txid_current_if_assigned() # 7597117852314763264)::text,
    CASE WHEN count(*) < (SELECT count(*) FROM claimed)
        THEN current_setting('inbox: a message was leased while it was being enqueued') END
FROM parked

-- pending.without_fingerprints.enqueue_one
-- ($1 id, $2 skips_pending, $3 group, $4 fingerprint, $5 message_id, $6 subject, $7 origin, $8 headers, $9 payload, $10 delay, $11 published_at, $12 ordering_key, $13 lane, $14 notes)
/* inbox: enqueue_one */ WITH found AS MATERIALIZED (SELECT p.event_id, p.state, p.available_at <= clock_timestamp() AS is_due, generate_series(1, (SELECT 1))
FROM "inbox_pending" p WHERE (SELECT $2 = 1 AND current_setting('transaction_isolation') <> 'serializable') AND p.event_id = ANY (ARRAY[$1::uuid]) AND (p.consumer_group = $3) IS TRUE
ORDER BY p.event_id LIMIT (SELECT cardinality(ARRAY[$1::uuid]))), claimed AS (
    INSERT INTO "inbox_events" (consumer_group, event_id)
SELECT $3, event_id FROM (SELECT $1::uuid, $4::uuid) AS new (event_id, fingerprint)
WHERE event_id NOT IN (SELECT event_id FROM found WHERE state <> 'leased' OR NOT is_due)
ON CONFLICT (event_id, consumer_group) DO NOTHING RETURNING event_id
), parked AS (
    INSERT INTO "inbox_pending" AS p (consumer_group, event_id, state, attempts, token, message_id, subject, origin, headers,
        payload, available_at, published_at, ordering_key, lane, notes, is_enqueued)
    SELECT $3, event_id, 'waiting', 0, 0, $5, $6, $7, $8,
        $9, clock_timestamp() + $10 * interval '1 microsecond', (timestamptz 'epoch' + $11 * interval '1 microsecond'), $12, $13, $14, true
    FROM claimed ON CONFLICT (event_id, consumer_group) DO UPDATE SET
    state = excluded.state, attempts = excluded.attempts, available_at = excluded.available_at,
    token = excluded.token, message_id = excluded.message_id, error = excluded.error,
    published_at = excluded.published_at, subject = excluded.subject, origin = excluded.origin,
    ordering_key = excluded.ordering_key, headers = excluded.headers, payload = excluded.payload,
    created_at = excluded.created_at, position = excluded.position, is_behind = excluded.is_behind,
    is_enqueued = excluded.is_enqueued, lane = excluded.lane, notes = excluded.notes
WHERE p.state IN ('waiting', 'dead') OR p.token = excluded.token OR p.available_at <= clock_timestamp() RETURNING p.event_id
)
SELECT txid_current_if_assigned(), pg_backend_pid()::bigint, octet_length(current_setting('synchronous_standby_names'))::bigint, string_agg(uuid_send(event_id), ''), (SELECT string_agg(uuid_send(event_id), '') FROM found WHERE state = 'leased'), pg_relation_size(to_regclass(E'"inbox_pending"')), pg_try_advisory_xact_lock(txid_current_if_assigned() # 7597117852314763264)::text,
    CASE WHEN count(*) < (SELECT count(*) FROM claimed)
        THEN current_setting('inbox: a message was leased while it was being enqueued') END
FROM parked

-- pending.without_fingerprints.enqueue_batch
-- ($1 sorted_ids, $2 skips_pending, $3 group, $4 fingerprints, $5 payloads, $6 ids, $7 state, $8 attempts, $9 token, $10 message_id, $11 error, $12 subject, $13 origin, $14 ordering_key, $15 role, $16 headers, $17 payload_start, $18 payload_length, $19 delay, $20 published_at, $21 lane, $22 notes)
/* inbox: enqueue_batch */ WITH found AS MATERIALIZED (SELECT p.event_id, p.state, p.available_at <= clock_timestamp() AS is_due, generate_series(1, (SELECT 1))
FROM "inbox_pending" p WHERE (SELECT $2 = 1 AND current_setting('transaction_isolation') <> 'serializable') AND p.event_id = ANY ((SELECT $1::uuid[])::uuid[]) AND (p.consumer_group = $3) IS TRUE
ORDER BY p.event_id LIMIT (SELECT cardinality((SELECT $1::uuid[])::uuid[]))), claimed AS (
    INSERT INTO "inbox_events" (consumer_group, event_id)
SELECT $3, event_id FROM (SELECT unnest((SELECT $1::uuid[])), unnest((SELECT $4::uuid[]))) AS new (event_id, fingerprint)
WHERE event_id NOT IN (SELECT event_id FROM found WHERE state <> 'leased' OR NOT is_due)
ON CONFLICT (event_id, consumer_group) DO NOTHING RETURNING event_id
), inserted AS (
    INSERT INTO "inbox_pending" AS p (consumer_group, event_id, state, attempts, token, message_id, error, subject, origin, ordering_key, headers, payload,
    available_at, published_at, lane, notes, is_behind, is_enqueued)
SELECT $3, event_id, coalesce(state, 'waiting'), coalesce(attempts, '0')::bigint, coalesce(token, '0')::bigint,
    coalesce(message_id, ''), coalesce(error, ''), coalesce(subject, ''), coalesce(origin, ''),
    CASE WHEN coalesce(role, '') <> '' THEN coalesce(ordering_key, '') END, coalesce(headers, '[]'),
    substr($5, coalesce(payload_start, '0')::int + 1, coalesce(payload_length, '0')::int),
    clock_timestamp() + nullif(coalesce(delay, '0'), '')::bigint * interval '1 microsecond', (timestamptz 'epoch' + nullif(coalesce(published_at, ''), '')::bigint * interval '1 microsecond'),
    coalesce(lane, ''), coalesce(notes, ''), coalesce(role, '') = 'behind' AND (SELECT count(*) = cardinality($6::uuid[]) FROM claimed), true FROM (SELECT unnest((SELECT $6::uuid[])) AS event_id,
    unnest((SELECT $7::text[])) AS state, unnest((SELECT $8::text[])) AS attempts,
    unnest((SELECT $9::text[])) AS token, unnest((SELECT $10::text[])) AS message_id,
    unnest((SELECT $11::text[])) AS error, unnest((SELECT $12::text[])) AS subject,
    unnest((SELECT $13::text[])) AS origin, unnest((SELECT $14::text[])) AS ordering_key,
    unnest((SELECT $15::text[])) AS role, unnest((SELECT $16::text[])) AS headers,
    unnest((SELECT $17::text[])) AS payload_start, unnest((SELECT $18::text[])) AS payload_length,
    unnest((SELECT $19::text[])) AS delay, unnest((SELECT $20::text[])) AS published_at,
    unnest((SELECT $21::text[])) AS lane, unnest((SELECT $22::text[])) AS notes) AS given
WHERE ((SELECT $2 = 1 AND current_setting('transaction_isolation') <> 'serializable') AND NOT EXISTS (SELECT FROM found WHERE state = 'leased')) AND ((SELECT count(*) = cardinality($6::uuid[]) FROM claimed) OR event_id IN (SELECT event_id FROM claimed)) IS TRUE RETURNING p.event_id
), replaced AS (
    INSERT INTO "inbox_pending" AS p (consumer_group, event_id, state, attempts, token, message_id, error, subject, origin, ordering_key, headers, payload,
    available_at, published_at, lane, notes, is_behind, is_enqueued)
SELECT $3, event_id, coalesce(state, 'waiting'), coalesce(attempts, '0')::bigint, coalesce(token, '0')::bigint,
    coalesce(message_id, ''), coalesce(error, ''), coalesce(subject, ''), coalesce(origin, ''),
    CASE WHEN coalesce(role, '') <> '' THEN coalesce(ordering_key, '') END, coalesce(headers, '[]'),
    substr($5, coalesce(payload_start, '0')::int + 1, coalesce(payload_length, '0')::int),
    clock_timestamp() + nullif(coalesce(delay, '0'), '')::bigint * interval '1 microsecond', (timestamptz 'epoch' + nullif(coalesce(published_at, ''), '')::bigint * interval '1 microsecond'),
    coalesce(lane, ''), coalesce(notes, ''), coalesce(role, '') = 'behind' AND (SELECT count(*) = cardinality($6::uuid[]) FROM claimed), true FROM (SELECT unnest((SELECT $6::uuid[])) AS event_id,
    unnest((SELECT $7::text[])) AS state, unnest((SELECT $8::text[])) AS attempts,
    unnest((SELECT $9::text[])) AS token, unnest((SELECT $10::text[])) AS message_id,
    unnest((SELECT $11::text[])) AS error, unnest((SELECT $12::text[])) AS subject,
    unnest((SELECT $13::text[])) AS origin, unnest((SELECT $14::text[])) AS ordering_key,
    unnest((SELECT $15::text[])) AS role, unnest((SELECT $16::text[])) AS headers,
    unnest((SELECT $17::text[])) AS payload_start, unnest((SELECT $18::text[])) AS payload_length,
    unnest((SELECT $19::text[])) AS delay, unnest((SELECT $20::text[])) AS published_at,
    unnest((SELECT $21::text[])) AS lane, unnest((SELECT $22::text[])) AS notes) AS given
WHERE NOT ((SELECT $2 = 1 AND current_setting('transaction_isolation') <> 'serializable') AND NOT EXISTS (SELECT FROM found WHERE state = 'leased')) AND ((SELECT count(*) = cardinality($6::uuid[]) FROM claimed) OR event_id IN (SELECT event_id FROM claimed)) IS TRUE ON CONFLICT (event_id, consumer_group) DO UPDATE SET
    state = excluded.state, attempts = excluded.attempts, available_at = excluded.available_at,
    token = excluded.token, message_id = excluded.message_id, error = excluded.error,
    published_at = excluded.published_at, subject = excluded.subject, origin = excluded.origin,
    ordering_key = excluded.ordering_key, headers = excluded.headers, payload = excluded.payload,
    created_at = excluded.created_at, position = excluded.position, is_behind = excluded.is_behind,
    is_enqueued = excluded.is_enqueued, lane = excluded.lane, notes = excluded.notes
WHERE p.state IN ('waiting', 'dead') OR p.token = excluded.token OR p.available_at <= clock_timestamp() RETURNING p.event_id
), parked AS (SELECT event_id FROM inserted UNION ALL SELECT event_id FROM replaced)
SELECT txid_current_if_assigned(), pg_backend_pid()::bigint, octet_length(current_setting('synchronous_standby_names'))::bigint, string_agg(uuid_send(event_id), ''), (SELECT string_agg(uuid_send(event_id), '') FROM found WHERE state = 'leased'), pg_relation_size(to_regclass(E'"inbox_pending"')), pg_try_advisory_xact_lock(txid_current_if_assigned() # 7597117852314763264)::text,
    CASE WHEN count(*) < (SELECT count(*) FROM claimed)
        THEN current_setting('inbox: a message was leased while it was being enqueued') END
FROM parked

-- pending.settle.settle_one
-- ($1 id, $2 token, $3 group)
/* inbox: settle_one */ WITH settled AS (
    DELETE FROM "inbox_pending" p USING (SELECT $1, $2) AS lease (event_id, token) WHERE p.event_id = ANY (ARRAY[lease.event_id]) AND (p.consumer_group = $3) IS TRUE
    AND p.created_at <= ANY (ARRAY['infinity', now(), CASE WHEN lease.event_id IS NOT NULL THEN now() END]) AND (p.token = lease.token AND p.state IN ('running', 'leased')) IS TRUE
    RETURNING p.event_id, p.state, p.is_enqueued, p.created_at
), processed AS (INSERT INTO "inbox_events" (consumer_group, event_id)
SELECT $3, event_id FROM settled
WHERE state = 'running' AND NOT (is_enqueued AND created_at > (SELECT clock_timestamp() - interval '2 seconds')) 
ON CONFLICT (event_id, consumer_group) DO UPDATE SET processed_at = clock_timestamp())
SELECT txid_current_if_assigned(), pg_backend_pid()::bigint, octet_length(current_setting('synchronous_standby_names'))::bigint, state FROM settled

-- pending.settle.settle_batch
-- ($1 ids, $2 tokens, $3 group)
/* inbox: settle_batch */ WITH settled AS (
    DELETE FROM "inbox_pending" p USING (SELECT * FROM unnest((SELECT $1::uuid[]), (SELECT $2::bigint[])) LIMIT (SELECT NULL::bigint)) AS lease (event_id, token) WHERE p.event_id = ANY (ARRAY[lease.event_id]) AND (p.consumer_group = $3) IS TRUE
    AND p.created_at <= ANY (ARRAY['infinity', now(), CASE WHEN lease.event_id IS NOT NULL THEN now() END]) AND (p.token = lease.token AND p.state IN ('running', 'leased')) IS TRUE RETURNING p.event_id, p.state, p.is_enqueued, p.created_at
), processed AS (INSERT INTO "inbox_events" (consumer_group, event_id)
SELECT $3, event_id FROM settled
WHERE state = 'running' AND NOT (is_enqueued AND created_at > (SELECT clock_timestamp() - interval '2 seconds')) ORDER BY event_id
ON CONFLICT (event_id, consumer_group) DO UPDATE SET processed_at = clock_timestamp())
SELECT txid_current_if_assigned(), pg_backend_pid()::bigint, octet_length(current_setting('synchronous_standby_names'))::bigint, string_agg(uuid_send(event_id), '') FILTER (WHERE state = 'running'), string_agg(uuid_send(event_id), '') FILTER (WHERE state = 'leased') FROM settled

-- pending.settle.finish
-- ($1 ids, $2 tokens, $3 group)
/* inbox: finish */ DELETE FROM "inbox_pending" p USING (SELECT * FROM unnest((SELECT $1::uuid[]), (SELECT $2::bigint[])) LIMIT (SELECT NULL::bigint)) AS lease (event_id, token) WHERE p.event_id = ANY (ARRAY[lease.event_id]) AND (p.consumer_group = $3) IS TRUE
    AND p.created_at <= ANY (ARRAY['infinity', now(), CASE WHEN lease.event_id IS NOT NULL THEN now() END]) AND (p.token = lease.token AND p.state IN ('running', 'leased')) IS TRUE

-- pending.settle.may_write_outcome
-- ()
/* inbox: may_write_outcome */ SELECT count(*) FILTER (WHERE attname = 'processed_at') FROM pg_attribute
WHERE attrelid = to_regclass(E'"inbox_events"') AND attname IN ('event_id', 'consumer_group', 'answer', 'processed_at')
    AND has_column_privilege(attrelid, attnum, CASE WHEN attname IN ('answer', 'processed_at') THEN 'UPDATE' ELSE 'SELECT' END)
HAVING count(*) FILTER (WHERE attname <> 'processed_at') = 3

-- pending.leases.acquire
-- ($1 id, $2 group, $3 lease)
/* inbox: acquire */ WITH ended AS MATERIALIZED (
    SELECT FROM "inbox_pending" p WHERE p.event_id = ANY (ARRAY[$1]) AND (p.consumer_group = $2) IS TRUE
    AND p.created_at <= ANY (ARRAY['infinity', now(), CASE WHEN $1 IS NOT NULL THEN now() END]) AND state = 'leased' AND available_at <= clock_timestamp()
    FOR UPDATE SKIP LOCKED
), taken_over AS (
    UPDATE "inbox_pending" p SET attempts = p.attempts + 1, token = greatest(p.token + 1, (date_part('epoch', clock_timestamp()) * 1000000)::bigint), available_at = clock_timestamp() + $3 * interval '1 microsecond'
    FROM ended WHERE p.event_id = ANY (ARRAY[$1]) AND (p.consumer_group = $2) IS TRUE
    AND p.created_at <= ANY (ARRAY['infinity', now(), CASE WHEN $1 IS NOT NULL THEN now() END]) RETURNING p.attempts, p.token
), created AS (
    INSERT INTO "inbox_pending" (consumer_group, event_id, state, attempts, available_at, token)
    SELECT $2, $1, 'leased', 1, clock_timestamp() + $3 * interval '1 microsecond', (extract(epoch FROM clock_timestamp()) * 1000000)::bigint
    WHERE NOT EXISTS (SELECT FROM "inbox_pending" p WHERE p.event_id = ANY (ARRAY[$1]) AND (p.consumer_group = $2) IS TRUE
    AND p.created_at <= ANY (ARRAY['infinity', now(), CASE WHEN $1 IS NOT NULL THEN now() END]))
    ON CONFLICT DO NOTHING RETURNING attempts, token
)
SELECT attempts, token, octet_length(current_setting('synchronous_standby_names'))::bigint FROM (TABLE taken_over UNION ALL TABLE created) AS leased

-- pending.leases.remaining
-- ($1 id, $2 group)
/* inbox: remaining */ SELECT (extract(epoch FROM available_at - clock_timestamp()) * 1000000)::bigint FROM "inbox_pending" p WHERE p.event_id = ANY (ARRAY[$1]) AND (p.consumer_group = $2) IS TRUE
    AND p.created_at <= ANY (ARRAY['infinity', now(), CASE WHEN $1 IS NOT NULL THEN now() END])

-- pending.leases.renew
-- ($1 lease, $2 ids, $3 tokens, $4 group)
/* inbox: renew */ WITH renewed AS (
    UPDATE "inbox_pending" p SET available_at = clock_timestamp() + $1 * interval '1 microsecond'
    FROM (SELECT unnest(ARRAY(SELECT p.event_id FROM "inbox_pending" p, (SELECT * FROM unnest((SELECT $2::uuid[]), (SELECT $3::bigint[])) LIMIT (SELECT NULL::bigint)) AS lease (event_id, token) WHERE p.event_id = ANY (ARRAY[lease.event_id]) AND (p.consumer_group = $4) IS TRUE
    AND p.created_at <= ANY (ARRAY['infinity', now(), CASE WHEN lease.event_id IS NOT NULL THEN now() END]) AND (p.token = lease.token AND p.state IN ('running', 'leased')) IS TRUE FOR UPDATE OF p SKIP LOCKED)) LIMIT (SELECT NULL::bigint)) AS wanted (id) WHERE p.event_id = ANY (ARRAY[wanted.id]) AND (p.consumer_group = $4) IS TRUE
    AND p.created_at <= ANY (ARRAY['infinity', now(), CASE WHEN wanted.id IS NOT NULL THEN now() END])
)
SELECT p.event_id FROM "inbox_pending" p, (SELECT * FROM unnest((SELECT $2::uuid[]), (SELECT $3::bigint[])) LIMIT (SELECT NULL::bigint)) AS lease (event_id, token) WHERE p.event_id = ANY (ARRAY[lease.event_id]) AND (p.consumer_group = $4) IS TRUE
    AND p.created_at <= ANY (ARRAY['infinity', now(), CASE WHEN lease.event_id IS NOT NULL THEN now() END]) AND (p.token = lease.token AND p.state IN ('running', 'leased')) IS TRUE

-- pending.leases.update
-- ($1 ids, $2 tokens, $3 endings, $4 delays, $5 attempts, $6 errors, $7 notes, $8 lanes, $9 group)
/* inbox: update */ UPDATE "inbox_pending" p SET
    attempts = coalesce(substr(nullif(lease.attempts, ''), 2)::bigint, p.attempts), error = coalesce(substr(nullif(lease.error, ''), 2), p.error),
    notes = coalesce(substr(nullif(lease.notes, ''), 2), p.notes), lane = coalesce(substr(nullif(lease.lane, ''), 2), p.lane),
    token = CASE ending WHEN 'keep' THEN p.token ELSE greatest(p.token + 1, (date_part('epoch', clock_timestamp()) * 1000000)::bigint) END,
    available_at = CASE ending WHEN 'keep' THEN p.available_at WHEN 'due' THEN clock_timestamp() + delay::bigint * interval '1 microsecond' END,
    state = CASE WHEN ending = 'keep' OR (ending = 'due' AND p.state = 'leased') THEN p.state
        WHEN ending = 'due' OR (ending = 'block' AND p.ordering_key IS NOT NULL) THEN 'waiting' ELSE 'dead' END
FROM (SELECT * FROM unnest((SELECT $1::uuid[]), (SELECT $2::bigint[]), (SELECT $3::text[]),
        (SELECT $4::text[]), (SELECT $5::text[]), (SELECT $6::text[]), (SELECT $7::text[]),
        (SELECT $8::text[])) LIMIT (SELECT NULL::bigint)) AS lease (event_id, token, ending, delay, attempts, error, notes, lane)
WHERE p.event_id = ANY (ARRAY[lease.event_id]) AND (p.consumer_group = $9) IS TRUE
    AND p.created_at <= ANY (ARRAY['infinity', now(), CASE WHEN lease.event_id IS NOT NULL THEN now() END]) AND (p.token = lease.token AND p.state IN ('running', 'leased')) IS TRUE RETURNING p.event_id, octet_length(current_setting('synchronous_standby_names'))::bigint

-- pending.leases.undo
-- ($1 interrupted, $2 ids, $3 tokens, $4 group)
/* inbox: undo */ UPDATE "inbox_pending" p SET attempts = p.attempts - (p.state = 'leased')::int, token = greatest(p.token + 1, (date_part('epoch', clock_timestamp()) * 1000000)::bigint),
    available_at = clock_timestamp(),
    state = CASE WHEN p.state = 'running' AND p.event_id <> ALL ($1::uuid[]) THEN 'waiting' ELSE p.state END
FROM (SELECT * FROM unnest((SELECT $2::uuid[]), (SELECT $3::bigint[])) LIMIT (SELECT NULL::bigint)) AS lease (event_id, token) WHERE p.event_id = ANY (ARRAY[lease.event_id]) AND (p.consumer_group = $4) IS TRUE
    AND p.created_at <= ANY (ARRAY['infinity', now(), CASE WHEN lease.event_id IS NOT NULL THEN now() END]) AND (p.token = lease.token AND p.state IN ('running', 'leased')) IS TRUE

-- pending.replace.replace
-- ($1 id, $2 group, $3 token, $4 message_id, $5 subject, $6 origin, $7 headers, $8 payload, $9 published_at, $10 delay, $11 due_at, $12 lane, $13 notes)
/* inbox: replace */ WITH previous AS MATERIALIZED (
    SELECT p.event_id, p.state, p.attempts, p.token, p.message_id, p.error, p.subject, p.origin, p.ordering_key, p.lane, p.notes,
    (extract(epoch FROM p.published_at) * 1000000)::bigint, (date_part('epoch', p.created_at) * 1000000)::bigint,
    (date_part('epoch', p.available_at) * 1000000)::bigint, p.headers, p.payload, p.position FROM "inbox_pending" p WHERE p.event_id = ANY (ARRAY[$1]) AND (p.consumer_group = $2) IS TRUE
    AND p.created_at <= ANY (ARRAY['infinity', now(), CASE WHEN $1 IS NOT NULL THEN now() END]) AND (p.state <> 'leased') IS TRUE FOR UPDATE
), stored AS (
    INSERT INTO "inbox_pending" AS p (consumer_group, event_id, state, attempts, token, message_id, subject, origin, headers,
        payload, published_at, available_at, lane, notes)
    SELECT $2, $1, 'waiting', 0, $3, $4, $5, $6, $7,
        $8, (timestamptz 'epoch' + $9 * interval '1 microsecond'), greatest(clock_timestamp() + $10 * interval '1 microsecond', (timestamptz 'epoch' + $11 * interval '1 microsecond')), $12, $13
    FROM (SELECT count(*) FROM previous) AS locked
    ON CONFLICT (event_id, consumer_group) DO UPDATE SET
    state = excluded.state, attempts = excluded.attempts, available_at = excluded.available_at,
    token = excluded.token, message_id = excluded.message_id, error = excluded.error,
    published_at = excluded.published_at, subject = excluded.subject, origin = excluded.origin,
    ordering_key = excluded.ordering_key, headers = excluded.headers, payload = excluded.payload,
    created_at = excluded.created_at, position = excluded.position, is_behind = excluded.is_behind,
    is_enqueued = excluded.is_enqueued, lane = excluded.lane, notes = excluded.notes WHERE EXISTS (SELECT FROM previous) RETURNING 1
)
SELECT previous.*, (EXISTS (SELECT FROM stored))::int::bigint, pg_relation_size(to_regclass(E'"inbox_pending"')), txid_current_if_assigned(), pg_backend_pid()::bigint, octet_length(current_setting('synchronous_standby_names'))::bigint
FROM (SELECT) AS one LEFT JOIN previous ON true

-- pending.replace.delete
-- ($1 id, $2 group)
/* inbox: delete */ WITH previous AS (
    DELETE FROM "inbox_pending" p WHERE p.event_id = ANY (ARRAY[$1]) AND (p.consumer_group = $2) IS TRUE
    AND p.created_at <= ANY (ARRAY['infinity', now(), CASE WHEN $1 IS NOT NULL THEN now() END]) AND (p.state <> 'leased') IS TRUE RETURNING p.event_id, p.state, p.attempts, p.token, p.message_id, p.error, p.subject, p.origin, p.ordering_key, p.lane, p.notes,
    (extract(epoch FROM p.published_at) * 1000000)::bigint, (date_part('epoch', p.created_at) * 1000000)::bigint,
    (date_part('epoch', p.available_at) * 1000000)::bigint, p.headers, p.payload, p.position
)
SELECT previous.*, (EXISTS (SELECT FROM previous) OR NOT EXISTS (SELECT FROM "inbox_pending" p WHERE p.event_id = ANY (ARRAY[$1]) AND (p.consumer_group = $2) IS TRUE
    AND p.created_at <= ANY (ARRAY['infinity', now(), CASE WHEN $1 IS NOT NULL THEN now() END]) AND (p.state <> 'leased') IS TRUE))::int::bigint,
    pg_relation_size(to_regclass(E'"inbox_pending"')), txid_current_if_assigned(), pg_backend_pid()::bigint, octet_length(current_setting('synchronous_standby_names'))::bigint
FROM (SELECT) AS one LEFT JOIN previous ON true

-- pending.lanes.last_lanes
-- ($1 group, $2 limit)
/* inbox: last_lanes */ WITH RECURSIVE found (number, lane) AS (
    SELECT 1, (SELECT p.lane FROM "inbox_pending" p
    WHERE p.consumer_group COLLATE "POSIX" = $1 AND p.state COLLATE "POSIX" = 'waiting' AND NOT p.is_behind AND p.lane COLLATE "POSIX" > '' AND true AND p.available_at IS NOT NULL
    ORDER BY p.lane COLLATE "POSIX" DESC LIMIT 1)
    UNION ALL
    SELECT number + 1, (SELECT p.lane FROM "inbox_pending" p
    WHERE p.consumer_group COLLATE "POSIX" = $1 AND p.state COLLATE "POSIX" = 'waiting' AND NOT p.is_behind AND p.lane COLLATE "POSIX" > '' AND p.lane COLLATE "POSIX" < found.lane AND p.available_at IS NOT NULL
    ORDER BY p.lane COLLATE "POSIX" DESC LIMIT 1) FROM found
    WHERE lane IS NOT NULL AND number < $2
)
SELECT lane FROM found WHERE lane IS NOT NULL AND number <= $2

-- pending.lanes.lanes_before
-- ($1 before, $2 group, $3 limit)
/* inbox: lanes_before */ WITH RECURSIVE found (number, lane) AS (
    SELECT 1, (SELECT p.lane FROM "inbox_pending" p
    WHERE p.consumer_group COLLATE "POSIX" = $2 AND p.state COLLATE "POSIX" = 'waiting' AND NOT p.is_behind AND p.lane COLLATE "POSIX" > '' AND p.lane COLLATE "POSIX" < $1 AND p.available_at IS NOT NULL
    ORDER BY p.lane COLLATE "POSIX" DESC LIMIT 1)
    UNION ALL
    SELECT number + 1, (SELECT p.lane FROM "inbox_pending" p
    WHERE p.consumer_group COLLATE "POSIX" = $2 AND p.state COLLATE "POSIX" = 'waiting' AND NOT p.is_behind AND p.lane COLLATE "POSIX" > '' AND p.lane COLLATE "POSIX" < found.lane AND p.available_at IS NOT NULL
    ORDER BY p.lane COLLATE "POSIX" DESC LIMIT 1) FROM found
    WHERE lane IS NOT NULL AND number < $3
)
SELECT lane FROM found WHERE lane IS NOT NULL AND number <= $3

-- pending.lanes.lanes_within_bounds
-- ($1 before, $2 group, $3 known_floors, $4 known, $5 other_floor, $6 limit)
/* inbox: lanes_within_bounds */ WITH RECURSIVE found (lane, next, is_waiting) AS (
    SELECT $1::text COLLATE "POSIX", 1, false
    UNION ALL
    SELECT coalesce(other, known) COLLATE "POSIX", next + (other IS NULL)::int, other IS NOT NULL OR (
        SELECT true FROM "inbox_pending" p WHERE p.consumer_group COLLATE "POSIX" = $2 AND p.state COLLATE "POSIX" = 'waiting' AND NOT p.is_behind AND p.lane COLLATE "POSIX" = known
            AND p.available_at >= coalesce((timestamptz 'epoch' + nullif(($3::text[])[found.next], '')::bigint * interval '1 microsecond'), '-infinity')
        ORDER BY p.available_at DESC LIMIT 1)
    FROM found, LATERAL (
        SELECT ($4::text[])[found.next] AS known, (SELECT p.lane FROM "inbox_pending" p
    WHERE p.consumer_group COLLATE "POSIX" = $2 AND p.state COLLATE "POSIX" = 'waiting' AND NOT p.is_behind AND p.lane COLLATE "POSIX" > '' AND 
            p.lane COLLATE "POSIX" < found.lane AND p.lane COLLATE "POSIX" > coalesce(($4::text[])[found.next], '')
            AND p.available_at >= (timestamptz 'epoch' + $5::bigint * interval '1 microsecond') AND p.available_at IS NOT NULL
    ORDER BY p.lane COLLATE "POSIX" DESC LIMIT 1) AS other
        OFFSET 0) AS step
    WHERE coalesce(other, known) IS NOT NULL
)
SELECT lane FROM found WHERE is_waiting LIMIT $6

-- pending.operators.find
-- ($1 id, $2 group)
/* inbox: find */ SELECT p.event_id, p.state, p.attempts, p.token, p.message_id, p.error, p.subject, p.origin, p.ordering_key, p.lane, p.notes,
    (extract(epoch FROM p.published_at) * 1000000)::bigint, (date_part('epoch', p.created_at) * 1000000)::bigint,
    (date_part('epoch', p.available_at) * 1000000)::bigint, p.headers, p.payload FROM "inbox_pending" p WHERE p.event_id = ANY (ARRAY[$1]) AND (p.consumer_group = $2) IS TRUE
    AND p.created_at <= ANY (ARRAY['infinity', now(), CASE WHEN $1 IS NOT NULL THEN now() END])

-- pending.operators.list
-- ($1 states, $2 group, $3 after_time, $4 after_id, $5 limit)
/* inbox: list */ SELECT p.event_id, p.state, p.attempts, p.token, p.message_id, p.error, p.subject, p.origin, p.ordering_key, p.lane, p.notes,
    (extract(epoch FROM p.published_at) * 1000000)::bigint, (date_part('epoch', p.created_at) * 1000000)::bigint,
    (date_part('epoch', p.available_at) * 1000000)::bigint, '[]', ''::bytea FROM "inbox_pending" p WHERE (CASE WHEN p.state IN ('waiting', 'running') AND p.available_at IS NULL THEN 'dead' ELSE p.state END = ANY ($1)) IS TRUE AND p.consumer_group = $2 AND (p.created_at, p.event_id) > ((timestamptz 'epoch' + $3 * interval '1 microsecond'), $4)
ORDER BY p.created_at, p.event_id LIMIT $5

-- pending.operators.scan
-- ($1 whole_below, $2 state, $3 group, $4 after_time, $5 after_id, $6 limit)
/* inbox: scan */ SELECT p.event_id, p.state, p.attempts, p.token, p.message_id, p.error, p.subject, p.origin, p.ordering_key, p.lane, p.notes,
    (extract(epoch FROM p.published_at) * 1000000)::bigint, (date_part('epoch', p.created_at) * 1000000)::bigint,
    (date_part('epoch', p.available_at) * 1000000)::bigint, CASE WHEN octet_length(p.headers) + octet_length(p.payload) < $1 THEN p.headers ELSE '[]' END, CASE WHEN octet_length(p.headers) + octet_length(p.payload) < $1 THEN p.payload ELSE '' END,
    (octet_length(p.headers) + octet_length(p.payload) < $1)::int::bigint
FROM "inbox_pending" p WHERE ($2 IS NULL OR CASE WHEN p.state IN ('waiting', 'running') AND p.available_at IS NULL THEN 'dead' ELSE p.state END = $2) IS TRUE AND p.consumer_group = $3 AND (p.created_at, p.event_id) > ((timestamptz 'epoch' + $4 * interval '1 microsecond'), $5)
ORDER BY p.created_at, p.event_id LIMIT $6

-- pending.operators.count
-- ($1 group)
/* inbox: count */ SELECT CASE WHEN p.state IN ('waiting', 'running') AND p.available_at IS NULL THEN 'dead' ELSE p.state END, count(*), (extract(epoch FROM min(created_at)) * 1000000)::bigint FROM "inbox_pending" p WHERE consumer_group = $1 GROUP BY 1

-- pending.operators.queues
-- ($1 key, $2 group, $3 limit)
/* inbox: queues */ SELECT (array_agg(q.event_id ORDER BY q.position))[1], count(*) FROM "inbox_pending" q
WHERE q.consumer_group COLLATE "POSIX" = $2 AND q.state NOT IN ('dead', 'discarded', 'leased') AND q.ordering_key COLLATE "POSIX" = coalesce($1, q.ordering_key)
GROUP BY q.ordering_key HAVING count(*) > 1 ORDER BY count(*) DESC, min(q.position) LIMIT $3

-- pending.operators.lock_for_changes
-- ()
/* inbox: lock_for_changes */ SELECT pg_advisory_xact_lock(1768841839, to_regclass(E'"inbox_pending"')::oid::int)

-- pending.operators.change
-- ($1 new_state, $2 ids, $3 states, $4 tokens, $5 due_times, $6 notes, $7 blocks, $8 group)
/* inbox: change */ WITH changed AS (
    UPDATE "inbox_pending" p SET state = CASE seen.blocks WHEN '' THEN $1 ELSE 'waiting' END, is_behind = false,
        attempts = CASE $1 WHEN 'waiting' THEN 0 ELSE p.attempts END,
        available_at = CASE $1 WHEN 'waiting' THEN CASE WHEN (timestamptz 'epoch' + nullif(seen.due, '')::bigint * interval '1 microsecond') <= clock_timestamp() AND p.state = 'waiting' AND NOT p.is_behind
    THEN least(p.available_at, clock_timestamp()) ELSE greatest((timestamptz 'epoch' + nullif(seen.due, '')::bigint * interval '1 microsecond'), clock_timestamp()) END
            WHEN 'discarded' THEN clock_timestamp() END,
        notes = coalesce(nullif(seen.notes, ''), p.notes)
    FROM (SELECT * FROM unnest((SELECT $2::uuid[]), (SELECT $3::text[]), (SELECT $4::text[]),
            (SELECT $5::text[]), (SELECT $6::text[]), (SELECT $7::text[])) LIMIT (SELECT NULL::bigint)
        ) AS seen (event_id, state, token, due, notes, blocks)
    WHERE p.event_id = ANY (ARRAY[seen.event_id]) AND (p.consumer_group = $8) IS TRUE
    AND p.created_at <= ANY (ARRAY['infinity', now(), CASE WHEN seen.event_id IS NOT NULL THEN now() END]) AND (CASE WHEN p.state IN ('waiting', 'running') AND p.available_at IS NULL THEN 'dead' ELSE p.state END = seen.state AND seen.token IN ('', p.token::text)) IS TRUE
    RETURNING p.event_id
)
SELECT string_agg(uuid_send(event_id), '') FROM changed

-- pending.operators.repair
-- ($1 due_at, $2 headers, $3 payload, $4 id, $5 group, $6 state, $7 token)
/* inbox: repair */ UPDATE "inbox_pending" p SET state = 'waiting', attempts = 0, available_at = CASE WHEN (timestamptz 'epoch' + $1::bigint * interval '1 microsecond') <= clock_timestamp() AND p.state = 'waiting' AND NOT p.is_behind
    THEN least(p.available_at, clock_timestamp()) ELSE greatest((timestamptz 'epoch' + $1::bigint * interval '1 microsecond'), clock_timestamp()) END,
    is_behind = false, token = p.token + 1, headers = $2, payload = $3
WHERE p.event_id = ANY (ARRAY[$4]) AND (p.consumer_group = $5) IS TRUE
    AND p.created_at <= ANY (ARRAY['infinity', now(), CASE WHEN $4 IS NOT NULL THEN now() END]) AND (CASE WHEN p.state IN ('waiting', 'running') AND p.available_at IS NULL THEN 'dead' ELSE p.state END = $6 AND p.token = $7) IS TRUE RETURNING p.event_id

-- pending.bounds.oldest_xid
-- ()
/* inbox: oldest_xid */ SELECT concat_ws(' ', (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint, CASE WHEN to_regproc('aurora_version') IS NULL THEN pg_last_wal_replay_lsn() END,
             (SELECT oid FROM pg_database WHERE datname = current_database()),
             pg_relation_filenode(to_regclass(E'"inbox_pending"')), pg_relation_filenode(to_regclass(E'"inbox_events"'))), (SELECT id::text FROM (
    SELECT unnest(ARRAY[backend_xmin, backend_xid]) AS id FROM pg_stat_activity
    WHERE datname IS NULL OR datname = current_database()
    UNION ALL SELECT slot.xmin FROM pg_replication_slots slot) AS needed
WHERE age(id) > 100 AND NOT pg_is_in_recovery() ORDER BY age(id) DESC LIMIT 1)

-- pending.bounds.server
-- ()
/* inbox: server */ SELECT concat_ws(' ', (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint, CASE WHEN to_regproc('aurora_version') IS NULL THEN pg_last_wal_replay_lsn() END,
             (SELECT oid FROM pg_database WHERE datname = current_database()),
             pg_relation_filenode(to_regclass(E'"inbox_pending"')), pg_relation_filenode(to_regclass(E'"inbox_events"'))), (SELECT id::text FROM (
    SELECT unnest(ARRAY[backend_xmin, backend_xid]) AS id FROM pg_stat_activity
    WHERE datname IS NULL OR datname = current_database()
    UNION ALL SELECT slot.xmin FROM pg_replication_slots slot) AS needed
WHERE age(id) > 100 AND NOT pg_is_in_recovery() ORDER BY age(id) DESC LIMIT 1)::bigint, txid_snapshot_xmax(txid_current_snapshot()), (extract(epoch FROM statement_timestamp()) * 1000000)::bigint,
    EXISTS (SELECT FROM pg_index JOIN pg_class ON pg_class.oid = indexrelid
                 WHERE indrelid = to_regclass(E'"inbox_pending"') AND indisvalid AND relname = E'inbox_events_running')::text

-- pending.bounds.entries_read
-- ()
/* inbox: entries_read */ SELECT sum(pg_stat_get_xact_tuples_returned(indexrelid))::bigint FROM pg_index
WHERE indrelid = to_regclass(E'"inbox_pending"') AND current_setting('track_counts')::boolean

-- pending.bounds.scan_entries
-- ($1 since, $2 lanes, $3 quotas, $4 lane_floors, $5 group, $6 limit)
/* inbox: scan_entries */ SELECT count(*) FROM (
    (SELECT 1 FROM (SELECT lane, $1 AS floor FROM (SELECT lane, quota::bigint, nullif(floor, '')::bigint, number
    FROM unnest((SELECT $2::text[]), (SELECT $3::text[]), (SELECT $4::text[]))
        WITH ORDINALITY AS given (lane, quota, floor, number)) AS asked (lane, quota, floor, number)) AS asked,
        LATERAL (SELECT FROM "inbox_pending" p WHERE p.consumer_group COLLATE "POSIX" = $5 AND p.state COLLATE "POSIX" = 'waiting' AND NOT p.is_behind AND p.lane COLLATE "POSIX" = asked.lane
    AND p.available_at >= coalesce((timestamptz 'epoch' + asked.floor * interval '1 microsecond'), '-infinity') AND p.available_at <= now() ORDER BY p.available_at LIMIT $6) AS p LIMIT $6)
    UNION ALL (SELECT 1 FROM "inbox_pending" p WHERE p.consumer_group COLLATE "POSIX" = $5 AND p.state COLLATE "POSIX" = 'running' AND NOT p.is_behind AND p.available_at BETWEEN (timestamptz 'epoch' + $1 * interval '1 microsecond') AND now()
        ORDER BY p.available_at LIMIT $6)
    UNION ALL (SELECT 1 FROM "inbox_pending" WHERE consumer_group = $5 AND created_at >= (timestamptz 'epoch' + $1 * interval '1 microsecond')
        ORDER BY created_at LIMIT $6)) AS live

-- pending.bounds.writers
-- ($1 group, $2 since)
/* inbox: writers */ SELECT (extract(epoch FROM statement_timestamp()) * 1000000)::bigint,
    (SELECT position FROM "inbox_pending" WHERE consumer_group = $1 AND created_at >= coalesce((timestamptz 'epoch' + $2 * interval '1 microsecond'), '-infinity')
        ORDER BY created_at DESC LIMIT 1),
    (SELECT coalesce(string_agg(CASE WHEN pid IS NULL THEN 'prepared' ELSE virtualtransaction END, ' '), '')
        FROM pg_locks WHERE relation = to_regclass(E'"inbox_pending"') AND mode = 'RowExclusiveLock'
            AND database = (SELECT oid FROM pg_database WHERE datname = current_database()))

-- pending.bounds.times
-- ($1 group, $2 key_floors, $3 settled, $4 lanes, $5 quotas, $6 lane_floors, $7 lease_floor)
/* inbox: times */ SELECT
    (SELECT string_agg(coalesce((
        SELECT (extract(epoch FROM p.available_at) * 1000000)::bigint FROM (
            SELECT *, row_number() OVER () AS number FROM (
                SELECT p.available_at, CASE WHEN p.ordering_key IS NOT NULL
                    THEN (SELECT q.state = 'waiting' OR q.available_at IS NULL FROM "inbox_pending" q WHERE q.consumer_group COLLATE "POSIX" = $1 AND q.state NOT IN ('dead', 'discarded', 'leased') AND q.ordering_key COLLATE "POSIX" = p.ordering_key
    AND q.position >= coalesce(((SELECT CASE WHEN $2 IS NOT NULL THEN $2::jsonb -> concat_ws(' ', (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint, CASE WHEN to_regproc('aurora_version') IS NULL THEN pg_last_wal_replay_lsn() END,
             (SELECT oid FROM pg_database WHERE datname = current_database()),
             pg_relation_filenode(to_regclass(E'"inbox_pending"')), pg_relation_filenode(to_regclass(E'"inbox_events"'))) END) ->> p.ordering_key)::bigint,
    '-9223372036854775808') AND q.position < p.position ORDER BY q.position DESC LIMIT 1) END AS is_held_up
                FROM "inbox_pending" p WHERE p.consumer_group COLLATE "POSIX" = $1 AND p.state COLLATE "POSIX" = 'waiting' AND NOT p.is_behind AND p.lane COLLATE "POSIX" = asked.lane
    AND p.available_at >= coalesce((timestamptz 'epoch' + asked.floor * interval '1 microsecond'), '-infinity') AND p.available_at <= (timestamptz 'epoch' + $3 * interval '1 microsecond') ORDER BY p.available_at OFFSET 0) AS due) AS p
        WHERE is_held_up IS NOT TRUE OR p.number = 1000 LIMIT 1), $3)::text, ' ' ORDER BY asked.number)
    FROM (SELECT lane, quota::bigint, nullif(floor, '')::bigint, number
    FROM unnest((SELECT $4::text[]), (SELECT $5::text[]), (SELECT $6::text[]))
        WITH ORDINALITY AS given (lane, quota, floor, number)) AS asked (lane, quota, floor, number)),
    coalesce((SELECT (extract(epoch FROM p.available_at) * 1000000)::bigint FROM "inbox_pending" p WHERE p.consumer_group COLLATE "POSIX" = $1 AND p.state COLLATE "POSIX" = 'running' AND NOT p.is_behind
    AND p.available_at >= coalesce((timestamptz 'epoch' + $7 * interval '1 microsecond'), '-infinity') AND p.available_at <= (timestamptz 'epoch' + $3 * interval '1 microsecond') ORDER BY p.available_at LIMIT 1), $3)

-- pending.bounds.positions
-- ($1 timeline, $2 settled, $3 group, $4 key_floors, $5 keys)
/* inbox: positions */ SELECT jsonb_build_object($1::text, jsonb_object_agg(key, least($2,
    (SELECT q.position FROM "inbox_pending" q WHERE q.consumer_group COLLATE "POSIX" = $3 AND q.state NOT IN ('dead', 'discarded', 'leased') AND q.ordering_key COLLATE "POSIX" = asked.key AND q.position >= coalesce(((SELECT CASE WHEN $4 IS NOT NULL THEN $4::jsonb -> concat_ws(' ', (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint, CASE WHEN to_regproc('aurora_version') IS NULL THEN pg_last_wal_replay_lsn() END,
             (SELECT oid FROM pg_database WHERE datname = current_database()),
             pg_relation_filenode(to_regclass(E'"inbox_pending"')), pg_relation_filenode(to_regclass(E'"inbox_events"'))) END) ->> asked.key)::bigint,
    '-9223372036854775808')
        ORDER BY q.ordering_key COLLATE "POSIX", q.position LIMIT 1),
    ((SELECT jsonb_object_agg(ordering_key, first) FROM (
        SELECT ordering_key, min(position) AS first FROM (
            SELECT ordering_key, position FROM "inbox_pending"
            WHERE consumer_group = $3 AND state IN ('dead', 'discarded') ORDER BY state OFFSET 0) AS ended
        WHERE ordering_key IS NOT NULL GROUP BY 1) AS firsts) ->> key)::bigint)))::text
FROM unnest((SELECT $5::text[])) AS asked (key)

-- pending.bounds.oldest
-- ($1 stragglers, $2 group, $3 since, $4 settled, $5 limit)
/* inbox: oldest */ SELECT event_id, (extract(epoch FROM created_at) * 1000000)::bigint FROM (
    SELECT p.event_id, p.state, p.available_at, p.created_at
FROM "inbox_pending" p, (SELECT unnest(ARRAY(SELECT unnest($1::uuid[]))) LIMIT (SELECT NULL::bigint)) AS wanted (id) WHERE p.event_id = ANY (ARRAY[wanted.id]) AND (p.consumer_group = $2) IS TRUE
    AND p.created_at <= ANY (ARRAY['infinity', now(), CASE WHEN wanted.id IS NOT NULL THEN now() END]) AND (p.created_at < (timestamptz 'epoch' + $3 * interval '1 microsecond')) IS TRUE UNION ALL (SELECT p.event_id, p.state, p.available_at, p.created_at
FROM "inbox_pending" p WHERE p.consumer_group = $2 AND p.created_at >= coalesce((timestamptz 'epoch' + $3 * interval '1 microsecond'), '-infinity') AND p.created_at < (timestamptz 'epoch' + $4 * interval '1 microsecond') ORDER BY p.created_at LIMIT $5)) AS p
ORDER BY created_at LIMIT $5

-- pending.bounds.count_within_bounds
-- ($1 stragglers, $2 group, $3 since)
/* inbox: count_within_bounds */ SELECT CASE WHEN p.state IN ('waiting', 'running') AND p.available_at IS NULL THEN 'dead' ELSE p.state END, count(*), (extract(epoch FROM min(created_at)) * 1000000)::bigint FROM (SELECT p.event_id, p.state, p.available_at, p.created_at
FROM "inbox_pending" p, (SELECT unnest(ARRAY(SELECT unnest($1::uuid[]))) LIMIT (SELECT NULL::bigint)) AS wanted (id) WHERE p.event_id = ANY (ARRAY[wanted.id]) AND (p.consumer_group = $2) IS TRUE
    AND p.created_at <= ANY (ARRAY['infinity', now(), CASE WHEN wanted.id IS NOT NULL THEN now() END]) AND (p.created_at < (timestamptz 'epoch' + $3 * interval '1 microsecond')) IS TRUE UNION ALL SELECT p.event_id, p.state, p.available_at, p.created_at
FROM "inbox_pending" p WHERE p.consumer_group = $2 AND p.created_at >= coalesce((timestamptz 'epoch' + $3 * interval '1 microsecond'), '-infinity')) AS p GROUP BY 1

-- pending.find_records
SELECT a.event_id, record.*, octet_length(current_setting('synchronous_standby_names'))::bigint, (SELECT coalesce(nullif(pg_relation_size(to_regclass(E'"inbox_events"')), 0),
             (SELECT pg_relation_size(relid) FROM pg_partition_tree(to_regclass(E'"inbox_events"')) WHERE isleaf LIMIT 1), 0))
         FROM unnest((SELECT $2::uuid[])) AS a (event_id), (SELECT NULL::uuid AS fingerprint) AS missing, LATERAL (
             SELECT (extract(epoch FROM t.processed_at) * 1000000)::bigint, fingerprint FROM "inbox_events" t
             WHERE t.event_id = a.event_id AND t.consumer_group = (SELECT $1) LIMIT 1) AS record

-- pending.write_outcome
UPDATE "inbox_events" SET answer = $3 WHERE consumer_group = $1 AND event_id = $2 RETURNING (SELECT coalesce(nullif(pg_relation_size(to_regclass(E'"inbox_events"')), 0),
             (SELECT pg_relation_size(relid) FROM pg_partition_tree(to_regclass(E'"inbox_events"')) WHERE isleaf LIMIT 1), 0))

-- pending.write_outcome_with_time
UPDATE "inbox_events" SET processed_at = clock_timestamp(), answer = $3 WHERE consumer_group = $1 AND event_id = $2 RETURNING (SELECT coalesce(nullif(pg_relation_size(to_regclass(E'"inbox_events"')), 0),
             (SELECT pg_relation_size(relid) FROM pg_partition_tree(to_regclass(E'"inbox_events"')) WHERE isleaf LIMIT 1), 0))

