-- checkpoints.state
SELECT pg_is_in_recovery()::text, (((SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_checkpoints"')) = (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_events"'))) IS TRUE)::text, (has_table_privilege(to_regclass(E'"inbox_checkpoints"')::oid, 'SELECT') IS TRUE)::text, (has_table_privilege(to_regclass(E'"inbox_checkpoints"')::oid, 'INSERT') IS TRUE AND has_table_privilege(to_regclass(E'"inbox_checkpoints"')::oid, 'UPDATE') IS TRUE AND has_table_privilege(to_regclass(E'"inbox_checkpoints"')::oid, 'DELETE') IS TRUE)::text,
                     CASE WHEN row_security_active(to_regclass(E'"inbox_checkpoints"')::oid) THEN EXISTS (SELECT DISTINCT relation::text
         FROM unnest(ARRAY[to_regclass(E'"inbox_checkpoints"')]) AS relation, unnest(ARRAY['r', 'w', 'd']) AS command
         WHERE row_security_active(relation::oid) AND (
             SELECT bool_or(polpermissive AND allows_all) AND bool_and(polpermissive OR allows_all)
             FROM pg_policy, LATERAL (SELECT pg_get_expr(polqual, polrelid) = 'true' AS allows_all) AS policy
             WHERE polrelid = relation AND polcmd::text IN ('*', command) AND polqual IS NOT NULL AND EXISTS (
                 SELECT FROM unnest(polroles) AS role
                 WHERE CASE role WHEN 0 THEN true ELSE pg_has_role(role, 'USAGE') END)) IS NOT TRUE
         ORDER BY 1) ELSE false END::text,
                     (extract(epoch FROM clock_timestamp()) * 1000000)::bigint, concat_ws(' ', (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint, CASE WHEN to_regproc('aurora_version') IS NULL THEN pg_last_wal_replay_lsn() END,
             (SELECT oid FROM pg_database WHERE datname = current_database()),
             pg_relation_filenode(to_regclass(E'"inbox_checkpoints"')), pg_relation_filenode(to_regclass(E'"inbox_events"')))

-- checkpoints.read
SELECT name, value FROM "inbox_checkpoints" WHERE consumer_group = $1 AND name >= $2 AND name < $2 || '~'

-- checkpoints.insert
INSERT INTO "inbox_checkpoints" (consumer_group, name, value) SELECT $1, $2, $4 WHERE concat_ws(' ', (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint, CASE WHEN to_regproc('aurora_version') IS NULL THEN pg_last_wal_replay_lsn() END,
             (SELECT oid FROM pg_database WHERE datname = current_database()),
             pg_relation_filenode(to_regclass(E'"inbox_checkpoints"')), pg_relation_filenode(to_regclass(E'"inbox_events"'))) = $3
                 ON CONFLICT (consumer_group, name) DO NOTHING RETURNING name

-- checkpoints.update
UPDATE "inbox_checkpoints" SET value = $5 WHERE consumer_group = $1 AND name = $2 AND concat_ws(' ', (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint, CASE WHEN to_regproc('aurora_version') IS NULL THEN pg_last_wal_replay_lsn() END,
             (SELECT oid FROM pg_database WHERE datname = current_database()),
             pg_relation_filenode(to_regclass(E'"inbox_checkpoints"')), pg_relation_filenode(to_regclass(E'"inbox_events"'))) = $3 AND value = $4 RETURNING name

-- checkpoints.delete
DELETE FROM "inbox_checkpoints" WHERE consumer_group = $1 AND name = $2 AND concat_ws(' ', (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint, CASE WHEN to_regproc('aurora_version') IS NULL THEN pg_last_wal_replay_lsn() END,
             (SELECT oid FROM pg_database WHERE datname = current_database()),
             pg_relation_filenode(to_regclass(E'"inbox_checkpoints"')), pg_relation_filenode(to_regclass(E'"inbox_events"'))) = $3 AND value = $4 RETURNING name

-- checkpoints.redate
UPDATE "inbox_events" SET processed_at = processed_at + ($4::bigint - $3::bigint) * interval '1 microsecond'
                 WHERE consumer_group = $1 AND event_id = $2 AND (extract(epoch FROM processed_at) * 1000000)::bigint = $3::bigint RETURNING (extract(epoch FROM processed_at) * 1000000)::bigint

