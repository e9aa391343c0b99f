-- claim.table
"inbox_events"

-- claim.plain.one
INSERT INTO "inbox_events" (consumer_group, event_id) VALUES ($1, $2) ON CONFLICT (event_id, consumer_group) DO NOTHING

-- claim.plain.one_with_identity
INSERT INTO "inbox_events" (consumer_group, event_id) VALUES ($1, $2) ON CONFLICT (event_id, consumer_group) DO NOTHING RETURNING txid_current_if_assigned(), pg_backend_pid()::bigint, octet_length(current_setting('synchronous_standby_names'))::bigint

-- claim.plain.batch
WITH claimed AS (INSERT INTO "inbox_events" (consumer_group, event_id) SELECT $1, unnest($2::uuid[]) ON CONFLICT (event_id, consumer_group) DO NOTHING RETURNING event_id)
                 SELECT txid_current_if_assigned(), pg_backend_pid()::bigint, octet_length(current_setting('synchronous_standby_names'))::bigint, count(*), CASE WHEN count(*) < cardinality($2::uuid[])
                     THEN (SELECT string_agg(uuid_send(event_id), '') FROM claimed) END FROM claimed

-- claim.plain.batch_of_new
WITH known AS MATERIALIZED (SELECT a.event_id, record.*, octet_length(current_setting('synchronous_standby_names'))::bigint, (SELECT coalesce(nullif(pg_relation_size(to_regclass(E'"inbox_events"')), 0),
             (SELECT pg_relation_size(relid) FROM pg_partition_tree(to_regclass(E'"inbox_events"')) WHERE isleaf LIMIT 1), 0))
         FROM unnest((SELECT $3::uuid[])) AS a (event_id), (SELECT NULL::uuid AS fingerprint) AS missing, LATERAL (
             SELECT (extract(epoch FROM t.processed_at) * 1000000)::bigint, fingerprint FROM "inbox_events" t
             WHERE t.event_id = a.event_id AND t.consumer_group = (SELECT $1) LIMIT 1) AS record),
                     has_key AS (INSERT INTO "inbox_events" (consumer_group, event_id) SELECT $1, unnest($2::uuid[]) WHERE false ON CONFLICT (event_id, consumer_group) DO NOTHING),
                     claimed AS (
                         INSERT INTO "inbox_events" (consumer_group, event_id) SELECT $1, unnest($2::uuid[])
                         WHERE (SELECT count(*) = cardinality($3::uuid[]) FROM known) RETURNING 1)
                 SELECT summary.*, known.* FROM (SELECT txid_current_if_assigned(), pg_backend_pid()::bigint, octet_length(current_setting('synchronous_standby_names'))::bigint, count(*) FROM claimed) AS summary
                 LEFT JOIN known ON true

-- claim.with_fingerprint.one
INSERT INTO "inbox_events" (consumer_group, event_id, fingerprint) VALUES ($1, $2, $3) ON CONFLICT (event_id, consumer_group) DO NOTHING

-- claim.with_fingerprint.one_with_identity
INSERT INTO "inbox_events" (consumer_group, event_id, fingerprint) VALUES ($1, $2, $3) ON CONFLICT (event_id, consumer_group) DO NOTHING RETURNING txid_current_if_assigned(), pg_backend_pid()::bigint, octet_length(current_setting('synchronous_standby_names'))::bigint

-- claim.with_fingerprint.batch
WITH claimed AS (INSERT INTO "inbox_events" (consumer_group, event_id, fingerprint) SELECT $1, a.event_id, nullif(a.fingerprint, '00000000-0000-0000-0000-000000000000')
                 FROM unnest($2::uuid[], $3::uuid[]) AS a (event_id, fingerprint) ON CONFLICT (event_id, consumer_group) DO NOTHING RETURNING event_id)
                 SELECT txid_current_if_assigned(), pg_backend_pid()::bigint, octet_length(current_setting('synchronous_standby_names'))::bigint, count(*), CASE WHEN count(*) < cardinality($2::uuid[])
                     THEN (SELECT string_agg(uuid_send(event_id), '') FROM claimed) END FROM claimed

-- claim.with_fingerprint.batch_of_new
WITH known AS MATERIALIZED (SELECT a.event_id, record.*, octet_length(current_setting('synchronous_standby_names'))::bigint, (SELECT coalesce(nullif(pg_relation_size(to_regclass(E'"inbox_events"')), 0),
             (SELECT pg_relation_size(relid) FROM pg_partition_tree(to_regclass(E'"inbox_events"')) WHERE isleaf LIMIT 1), 0))
         FROM unnest((SELECT $4::uuid[])) AS a (event_id), (SELECT NULL::uuid AS fingerprint) AS missing, LATERAL (
             SELECT (extract(epoch FROM t.processed_at) * 1000000)::bigint, fingerprint FROM "inbox_events" t
             WHERE t.event_id = a.event_id AND t.consumer_group = (SELECT $1) LIMIT 1) AS record),
                     has_key AS (INSERT INTO "inbox_events" (consumer_group, event_id, fingerprint) SELECT $1, a.event_id, nullif(a.fingerprint, '00000000-0000-0000-0000-000000000000')
                 FROM unnest($2::uuid[], $3::uuid[]) AS a (event_id, fingerprint) WHERE false ON CONFLICT (event_id, consumer_group) DO NOTHING),
                     claimed AS (
                         INSERT INTO "inbox_events" (consumer_group, event_id, fingerprint) SELECT $1, a.event_id, nullif(a.fingerprint, '00000000-0000-0000-0000-000000000000')
                 FROM unnest($2::uuid[], $3::uuid[]) AS a (event_id, fingerprint)
                         WHERE (SELECT count(*) = cardinality($4::uuid[]) FROM known) RETURNING 1)
                 SELECT summary.*, known.* FROM (SELECT txid_current_if_assigned(), pg_backend_pid()::bigint, octet_length(current_setting('synchronous_standby_names'))::bigint, count(*) FROM claimed) AS summary
                 LEFT JOIN known ON true

-- claim.find
SELECT a.event_id, record.*, octet_length(current_setting('synchronous_standby_names'))::bigint, (SELECT coalesce(nullif(pg_relation_size(to_regclass(E'"inbox_events"')), 0),
             (SELECT pg_relation_size(relid) FROM pg_partition_tree(to_regclass(E'"inbox_events"')) WHERE isleaf LIMIT 1), 0))
         FROM unnest((SELECT $2::uuid[])) AS a (event_id), (SELECT NULL::uuid AS fingerprint) AS missing, LATERAL (
             SELECT (extract(epoch FROM t.processed_at) * 1000000)::bigint, fingerprint FROM "inbox_events" t
             WHERE t.event_id = a.event_id AND t.consumer_group = (SELECT $1) LIMIT 1) AS record

-- claim.find_ids
SELECT (SELECT coalesce(nullif(pg_relation_size(to_regclass(E'"inbox_events"')), 0),
             (SELECT pg_relation_size(relid) FROM pg_partition_tree(to_regclass(E'"inbox_events"')) WHERE isleaf LIMIT 1), 0)), found.event_id FROM (SELECT) AS once LEFT JOIN (SELECT a.event_id, record.*, octet_length(current_setting('synchronous_standby_names'))::bigint, (SELECT coalesce(nullif(pg_relation_size(to_regclass(E'"inbox_events"')), 0),
             (SELECT pg_relation_size(relid) FROM pg_partition_tree(to_regclass(E'"inbox_events"')) WHERE isleaf LIMIT 1), 0))
         FROM unnest((SELECT $2::uuid[])) AS a (event_id), (SELECT NULL::uuid AS fingerprint) AS missing, LATERAL (
             SELECT (extract(epoch FROM t.processed_at) * 1000000)::bigint, fingerprint FROM "inbox_events" t
             WHERE t.event_id = a.event_id AND t.consumer_group = (SELECT $1) LIMIT 1) AS record) AS found ON true

-- claim.write_answer
UPDATE "inbox_events" SET answer = $3 WHERE consumer_group = $1 AND event_id = $2 RETURNING (SELECT coalesce(nullif(pg_relation_size(to_regclass(E'"inbox_events"')), 0),
             (SELECT pg_relation_size(relid) FROM pg_partition_tree(to_regclass(E'"inbox_events"')) WHERE isleaf LIMIT 1), 0))

-- claim.find_answer
SELECT answer, octet_length(current_setting('synchronous_standby_names'))::bigint FROM "inbox_events" WHERE consumer_group = $1 AND event_id = $2

