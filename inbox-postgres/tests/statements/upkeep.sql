-- lookups.unlogged
SELECT oid::regclass::text FROM pg_class WHERE relpersistence = 'u' AND relkind = 'r'
                     AND oid = ANY (ARRAY(SELECT relid FROM pg_partition_tree(to_regclass(E'"inbox_events"')) UNION SELECT to_regclass(E'"inbox_events"') UNION SELECT relid FROM pg_partition_tree(to_regclass(E'"inbox_pending"')) UNION SELECT to_regclass(E'"inbox_pending"') UNION SELECT to_regclass(E'"inbox_checkpoints"'))::oid[])

-- lookups.forget_discarded
DELETE FROM "inbox_pending" WHERE consumer_group = $1 AND event_id = $2 AND state = 'discarded'
                 RETURNING event_id

-- lookups.forget
DELETE FROM "inbox_events" WHERE consumer_group = $1 AND event_id = $2
                     AND NOT EXISTS (SELECT FROM "inbox_pending" WHERE consumer_group = $1 AND event_id = $2)
                 RETURNING event_id

-- lookups.count_old
SELECT count(*) FROM "inbox_events" AS record
                 WHERE consumer_group = $1 AND processed_at < now() - $2 * interval '1 microsecond'
                   AND NOT EXISTS (SELECT FROM "inbox_pending" AS pending
                                   WHERE pending.event_id = record.event_id AND pending.consumer_group = $1
                                     AND (state <> 'discarded'
                                         OR available_at >= now() - $2 * interval '1 microsecond'))
                   AND date_trunc('minute', processed_at AT TIME ZONE 'UTC') <= date_trunc('minute', (now() - $2 * interval '1 microsecond') AT TIME ZONE 'UTC')

-- lookups.any_processed
SELECT event_id FROM "inbox_events" AS record WHERE consumer_group = $1
             AND (SELECT 1 FROM "inbox_pending" WHERE event_id = record.event_id AND consumer_group = $1) IS NULL ORDER BY date_trunc('minute', processed_at AT TIME ZONE 'UTC') LIMIT 1

-- lookups.any_processed_in_sample
SELECT event_id FROM (SELECT event_id, consumer_group FROM "inbox_events" LIMIT 500000) AS record
                 WHERE consumer_group = $1
             AND (SELECT 1 FROM "inbox_pending" WHERE event_id = record.event_id AND consumer_group = $1) IS NULL LIMIT 1

-- lookups.groups
WITH RECURSIVE groups AS (
                     (SELECT consumer_group FROM "inbox_events" ORDER BY consumer_group LIMIT 1)
                     UNION ALL
                     SELECT (SELECT consumer_group FROM "inbox_events" WHERE consumer_group > groups.consumer_group
                             ORDER BY consumer_group LIMIT 1)
                     FROM groups WHERE consumer_group IS NOT NULL
                 )
                 SELECT consumer_group FROM groups WHERE consumer_group IS NOT NULL
                 UNION ALL SELECT DISTINCT consumer_group FROM "inbox_pending"

-- lookups.count
SELECT (SELECT count(*) FROM (SELECT FROM "inbox_events" WHERE consumer_group = $1 LIMIT $2) AS counted),
                        (SELECT (extract(epoch FROM min(processed_at)) * 1000000)::bigint FROM "inbox_events"
                         WHERE consumer_group = $1
                           AND date_trunc('minute', processed_at AT TIME ZONE 'UTC') = (SELECT min(date_trunc('minute', processed_at AT TIME ZONE 'UTC')) FROM "inbox_events" WHERE consumer_group = $1))

-- lookups.count_by_minute
SELECT floor(date_part('epoch', now() - processed_at) / 60)::bigint AS minutes_ago, count(*) FROM (
                     SELECT processed_at FROM "inbox_events" WHERE consumer_group = $1
                       AND date_trunc('minute', processed_at AT TIME ZONE 'UTC') >= date_trunc('minute', (now() - interval '1 hour') AT TIME ZONE 'UTC')
                     ORDER BY date_trunc('minute', processed_at AT TIME ZONE 'UTC') DESC LIMIT $2) AS newest
                 GROUP BY minutes_ago

-- lookups.estimate
SELECT (count(*) * (SELECT greatest(1, sum(pg_relation_size(relid)) / 8e6) FROM (SELECT relid FROM pg_partition_tree(to_regclass(E'"inbox_events"')) UNION SELECT to_regclass(E'"inbox_events"')) AS parts))::bigint
                 FROM "inbox_events" TABLESAMPLE SYSTEM (100 / (SELECT greatest(1, sum(pg_relation_size(relid)) / 8e6) FROM (SELECT relid FROM pg_partition_tree(to_regclass(E'"inbox_events"')) UNION SELECT to_regclass(E'"inbox_events"')) AS parts)) REPEATABLE (0)
                 WHERE consumer_group = $1

-- purge.has_index
SELECT EXISTS (SELECT FROM pg_index WHERE indrelid = to_regclass(E'"inbox_events"') AND indisvalid AND indpred IS NULL
                     AND pg_get_indexdef(indexrelid)
                         LIKE '%btree (consumer_group, date_trunc(''minute''%')::text

-- purge.find_group
SELECT consumer_group FROM "inbox_events" AS record WHERE processed_at < now() - $1 * interval '1 microsecond'
                     AND NOT EXISTS (SELECT FROM "inbox_pending" AS pending
                                     WHERE pending.event_id = record.event_id
                                         AND pending.consumer_group = record.consumer_group
                                       AND (state <> 'discarded'
                                           OR available_at >= now() - $1 * interval '1 microsecond'))
                 LIMIT 1 FOR UPDATE SKIP LOCKED

-- purge.pending
DELETE FROM "inbox_pending" p USING (SELECT unnest(ARRAY(SELECT event_id FROM "inbox_pending"
                     WHERE consumer_group = $1 AND state IN ('discarded', 'leased') AND available_at < (now() - $2 * interval '1 microsecond')
                     ORDER BY state LIMIT $3 FOR UPDATE SKIP LOCKED)) LIMIT (SELECT NULL::bigint)) AS wanted (id) WHERE p.event_id = ANY (ARRAY[wanted.id]) AND (p.consumer_group = $1) IS TRUE
    AND p.created_at <= ANY (ARRAY['infinity', now(), CASE WHEN wanted.id IS NOT NULL THEN now() END]) RETURNING event_id

-- purge.anywhere
WITH removed AS (
                     DELETE FROM "inbox_events" WHERE consumer_group = $1 AND event_id = ANY (ARRAY(
                         SELECT event_id FROM "inbox_events" AS record
                         WHERE consumer_group = $1 AND processed_at < (now() - $2 * interval '1 microsecond') AND date_trunc('minute', processed_at AT TIME ZONE 'UTC') <= date_trunc('minute', (now() - $2 * interval '1 microsecond') AT TIME ZONE 'UTC')
                           AND NOT EXISTS (SELECT FROM "inbox_pending" AS pending
                                           WHERE pending.event_id = record.event_id AND pending.consumer_group = $1)
                         LIMIT $3 FOR UPDATE SKIP LOCKED))
                     RETURNING event_id
                 )
                 SELECT count(*) FROM removed

-- purge.by_index
WITH bound AS (
                     SELECT date_trunc('minute', processed_at AT TIME ZONE 'UTC') AS minute FROM "inbox_events"
                     WHERE $5 IS NOT NULL AND consumer_group = $1 AND date_trunc('minute', processed_at AT TIME ZONE 'UTC') >= coalesce((timestamp 'epoch' + $4 * interval '1 minute'), '-infinity') AND date_trunc('minute', processed_at AT TIME ZONE 'UTC') <= date_trunc('minute', (now() - $2 * interval '1 microsecond') AT TIME ZONE 'UTC')
                     ORDER BY date_trunc('minute', processed_at AT TIME ZONE 'UTC') OFFSET $5 LIMIT 1
                 ), locked AS (
                     SELECT tableoid, ctid, processed_at FROM "inbox_events" AS record
                     WHERE processed_at < (SELECT (now() - $2 * interval '1 microsecond')) AND (SELECT true FROM "inbox_pending" p WHERE p.event_id = ANY (ARRAY[record.event_id]) AND (p.consumer_group = $1) IS TRUE
    AND p.created_at <= ANY (ARRAY['infinity', now(), CASE WHEN record.event_id IS NOT NULL THEN now() END])) IS NULL AND consumer_group = $1 AND date_trunc('minute', processed_at AT TIME ZONE 'UTC') >= coalesce((timestamp 'epoch' + $4 * interval '1 minute'), '-infinity')
                         AND date_trunc('minute', processed_at AT TIME ZONE 'UTC') <= coalesce((SELECT minute FROM bound), date_trunc('minute', (now() - $2 * interval '1 microsecond') AT TIME ZONE 'UTC'))
                     ORDER BY date_trunc('minute', processed_at AT TIME ZONE 'UTC') LIMIT $3 FOR UPDATE SKIP LOCKED
                 ), removed AS (
                     DELETE FROM "inbox_events" AS record USING locked
                     WHERE record.ctid = locked.ctid AND record.tableoid = locked.tableoid RETURNING true
                 )
                 SELECT (SELECT count(*) FROM removed), (date_part('epoch', max(date_trunc('minute', processed_at AT TIME ZONE 'UTC'))) / 60)::bigint, (SELECT (date_part('epoch', minute) / 60)::bigint FROM bound),
                     CASE WHEN min(date_trunc('minute', processed_at AT TIME ZONE 'UTC')) = max(date_trunc('minute', processed_at AT TIME ZONE 'UTC')) AND current_setting('server_version_num')::int >= 140000
                         THEN (array_agg(ctid ORDER BY ctid DESC))[1]::text END
                 FROM locked

-- purge.by_ctid
WITH seen AS (
                     SELECT count(*), max(ctid) AS last, min(tableoid) AS part FROM (
                         SELECT tableoid, ctid FROM "inbox_events"
                         WHERE ctid > $5::tid AND ctid < $6::tid AND (consumer_group = $1 AND processed_at >= (SELECT (timestamp 'epoch' + $4 * interval '1 minute') AT TIME ZONE 'UTC')
              AND processed_at < (SELECT ((timestamp 'epoch' + $4 * interval '1 minute') + interval '1 minute') AT TIME ZONE 'UTC')) IS TRUE AND processed_at < (SELECT (now() - $2 * interval '1 microsecond')) LIMIT $3) AS places
                 ), removed AS (
                     DELETE FROM "inbox_events" WHERE tableoid = (SELECT part FROM seen) AND ctid = ANY (ARRAY(
                         SELECT ctid FROM "inbox_events" AS record
                         WHERE tableoid = (SELECT part FROM seen) AND ctid > $5::tid AND ctid <= (SELECT last FROM seen)
                             AND (consumer_group = $1 AND processed_at >= (SELECT (timestamp 'epoch' + $4 * interval '1 minute') AT TIME ZONE 'UTC')
              AND processed_at < (SELECT ((timestamp 'epoch' + $4 * interval '1 minute') + interval '1 minute') AT TIME ZONE 'UTC')) IS TRUE AND processed_at < (SELECT (now() - $2 * interval '1 microsecond')) AND CASE WHEN (SELECT pg_total_relation_size(to_regclass(E'"inbox_pending"')) BETWEEN 1 AND $3 * 500)
             THEN record.event_id NOT IN (SELECT unnest(ARRAY(SELECT event_id FROM "inbox_pending" WHERE consumer_group = $1)))
             ELSE (SELECT true FROM "inbox_pending" p WHERE p.event_id = ANY (ARRAY[record.event_id]) AND (p.consumer_group = $1) IS TRUE
    AND p.created_at <= ANY (ARRAY['infinity', now(), CASE WHEN record.event_id IS NOT NULL THEN now() END])) IS NULL END
                         LIMIT $3 FOR UPDATE SKIP LOCKED))
                     RETURNING true
                 )
                 SELECT (SELECT count(*) FROM removed), CASE WHEN count = $3 THEN last::text END FROM seen

-- purge.first_minute
SELECT coalesce((SELECT (date_part('epoch', date_trunc('minute', processed_at AT TIME ZONE 'UTC')) / 60)::bigint FROM "inbox_events" AS record WHERE consumer_group = $1
             AND date_trunc('minute', processed_at AT TIME ZONE 'UTC') >= coalesce(timestamp 'epoch' + $2::bigint * interval '1 minute', '-infinity') AND (SELECT true FROM "inbox_pending" p WHERE p.event_id = ANY (ARRAY[record.event_id]) AND (p.consumer_group = $1) IS TRUE
    AND p.created_at <= ANY (ARRAY['infinity', now(), CASE WHEN record.event_id IS NOT NULL THEN now() END])) IS NULL ORDER BY date_trunc('minute', processed_at AT TIME ZONE 'UTC') LIMIT 1), (date_part('epoch', date_trunc('minute', now() AT TIME ZONE 'UTC')) / 60)::bigint - 1)

-- purge.ages
SELECT (SELECT (date_part('epoch', clock_timestamp() - min(processed_at)) * 1000000)::bigint FROM (
                     SELECT processed_at FROM "inbox_events" AS record WHERE consumer_group = $1
             AND date_trunc('minute', processed_at AT TIME ZONE 'UTC') >= coalesce(timestamp 'epoch' + $2::bigint * interval '1 minute', '-infinity') AND (SELECT true FROM "inbox_pending" p WHERE p.event_id = ANY (ARRAY[record.event_id]) AND (p.consumer_group = $1) IS TRUE
    AND p.created_at <= ANY (ARRAY['infinity', now(), CASE WHEN record.event_id IS NOT NULL THEN now() END])) IS NULL ORDER BY date_trunc('minute', processed_at AT TIME ZONE 'UTC') LIMIT 1000) AS first),
                (SELECT (date_part('epoch', clock_timestamp() - max(processed_at)) * 1000000)::bigint FROM (
                     SELECT processed_at FROM "inbox_events" AS record WHERE consumer_group = $1
             AND date_trunc('minute', processed_at AT TIME ZONE 'UTC') >= coalesce(timestamp 'epoch' + NULL::bigint * interval '1 minute', '-infinity') ORDER BY date_trunc('minute', processed_at AT TIME ZONE 'UTC') DESC LIMIT 1000) AS last)

-- access.skipped_schema
SELECT name FROM (
                     SELECT n.oid::regnamespace::text AS name, has_schema_privilege(n.oid, 'USAGE') AS is_usable
                     FROM unnest(string_to_array(current_setting('search_path'), ','))
                         WITH ORDINALITY AS path (entry, number)
                     JOIN pg_namespace n ON n.nspname = replace(btrim(entry, ' "'), '$user', current_user)
                     WHERE has_schema_privilege(n.oid, 'USAGE')
                         OR EXISTS (SELECT FROM pg_class WHERE relnamespace = n.oid AND relname = E'inbox_events')
                     ORDER BY number LIMIT 1) AS first
                 WHERE NOT is_usable

-- access.with_hidden_rows
SELECT DISTINCT relation::text
         FROM unnest(ARRAY[to_regclass(E'"inbox_events"'), to_regclass(E'"inbox_pending"')]) AS relation, unnest(ARRAY['r', 'w', 'd']) AS command
         WHERE row_security_active(relation::oid) AND (
             SELECT bool_or(polpermissive AND allows_all) AND bool_and(polpermissive OR allows_all)
             FROM pg_policy, LATERAL (SELECT pg_get_expr(polqual, polrelid) = 'true' AS allows_all) AS policy
             WHERE polrelid = relation AND polcmd::text IN ('*', command) AND polqual IS NOT NULL AND EXISTS (
                 SELECT FROM unnest(polroles) AS role
                 WHERE CASE role WHEN 0 THEN true ELSE pg_has_role(role, 'USAGE') END)) IS NOT TRUE
         ORDER BY 1

-- access.may_purge
has_table_privilege(to_regclass(E'"inbox_events"')::oid, 'DELETE')

-- access.unintended_writers
SELECT DISTINCT CASE held.grantee WHEN 0 THEN 'PUBLIC' ELSE held.grantee::regrole::text END
         FROM pg_class c, aclexplode(relacl) AS held
         WHERE c.oid = ANY (ARRAY[to_regclass(E'"inbox_events"'), to_regclass(E'"inbox_pending"'), to_regclass(E'"inbox_checkpoints"')]::oid[]) AND held.privilege_type IN ('INSERT', 'UPDATE', 'DELETE')
             AND CASE held.grantee WHEN 0 THEN true WHEN relowner THEN false
                 ELSE (pg_has_role(relowner, 'USAGE') OR NOT pg_has_role(held.grantee, 'USAGE')) AND EXISTS (
                     SELECT FROM pg_default_acl, aclexplode(defaclacl) AS given
                     WHERE defaclobjtype = 'r' AND defaclnamespace IN (0, relnamespace)
                         AND given.grantee = held.grantee AND given.privilege_type = held.privilege_type) END
             AND (NOT relrowsecurity OR EXISTS (
                 SELECT FROM pg_policy, unnest(polroles) AS role
                 WHERE polrelid = c.oid AND polpermissive AND polcmd <> 'r' AND CASE WHEN role = 0 THEN true
                     WHEN held.grantee <> 0 THEN pg_has_role(held.grantee, role, 'USAGE') END))
         ORDER BY 1

-- positions.are_ahead
WITH next AS (INSERT INTO "inbox_pending" (event_id, consumer_group, state, attempts, token)
                          VALUES ($1, 'inbox check', 'leased', 0, 0) RETURNING position) SELECT EXISTS (
                     SELECT FROM (SELECT ordering_key, position FROM "inbox_pending" LIMIT $2) AS p WHERE ordering_key IS NOT NULL AND position >= (SELECT position FROM next))::text

-- positions.repair.name
restoring the order of pending messages

-- positions.repair.is_needed
true

-- positions.repair.statements
LOCK TABLE "inbox_pending" IN EXCLUSIVE MODE;
                     WITH next AS (INSERT INTO "inbox_pending" (event_id, consumer_group, state, attempts, token)
                          VALUES ('00000000-0000-0000-0000-000000000000', 'inbox check', 'leased', 0, 0) RETURNING position), moved AS (
                         SELECT max(position) AS last, max(created_at) AS newest FROM "inbox_pending" WHERE ordering_key IS NOT NULL AND position >= (SELECT position FROM next))
                     UPDATE "inbox_pending" SET position = position - moved.last FROM moved
                     WHERE ordering_key IS NOT NULL AND created_at <= moved.newest;
                     DELETE FROM "inbox_pending" WHERE event_id = '00000000-0000-0000-0000-000000000000' AND consumer_group = 'inbox check'

-- setup.version
SELECT CASE WHEN substring((SELECT description FROM pg_description WHERE objoid = to_regclass(E'"inbox_pending"') AND classoid = 'pg_class'::regclass AND objsubid = 0) FROM '^inbox-pattern schema ([0-9]{1,9})')::bigint > 4 THEN substring((SELECT description FROM pg_description WHERE objoid = to_regclass(E'"inbox_pending"') AND classoid = 'pg_class'::regclass AND objsubid = 0) FROM '^inbox-pattern schema ([0-9]{1,9})')::bigint
                     WHEN to_regclass(E'"inbox_events_dead_letters"') IS NOT NULL OR substring((SELECT description FROM pg_description WHERE objoid = to_regclass(E'"inbox_events"') AND classoid = 'pg_class'::regclass AND objsubid = 0) FROM '^inbox-pattern schema ([0-9]{1,9})')::bigint <= 2 THEN 1
                     WHEN to_regclass(E'"inbox_events"') IS NULL OR to_regclass(E'"inbox_pending"') IS NULL THEN NULL
                     WHEN EXISTS (SELECT FROM pg_attribute WHERE attrelid = to_regclass(E'"inbox_pending"') AND attname = 'lane') THEN 4 WHEN EXISTS (SELECT FROM pg_attribute WHERE attrelid = to_regclass(E'"inbox_pending"') AND attname = 'is_behind') THEN 3 ELSE 2 END::bigint

-- setup.steps.name
creating the table of records

-- setup.steps.is_needed
to_regclass(E'"inbox_events"') IS NULL

-- setup.steps.statements
CREATE TABLE IF NOT EXISTS "inbox_events" (
    event_id uuid NOT NULL,
    processed_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    consumer_group text COLLATE "C" NOT NULL,
    fingerprint uuid,
    answer bytea,
    PRIMARY KEY (event_id, consumer_group)
);
CREATE INDEX IF NOT EXISTS "inbox_events_purge" ON "inbox_events"
    (consumer_group, date_trunc('minute', processed_at AT TIME ZONE 'UTC'));

-- setup.steps.name
creating the table of pending messages

-- setup.steps.is_needed
to_regclass(E'"inbox_pending"') IS NULL

-- setup.steps.statements
CREATE TABLE IF NOT EXISTS "inbox_pending" (
    event_id       uuid NOT NULL,
    consumer_group text COLLATE "C" NOT NULL,
    message_id     text NOT NULL DEFAULT '',
    state          text NOT NULL CHECK (state IN ('waiting', 'running', 'dead', 'discarded', 'leased')),
    attempts       bigint NOT NULL,
    error          text NOT NULL DEFAULT '',
    available_at   timestamptz,
    created_at     timestamptz NOT NULL DEFAULT clock_timestamp(),
    published_at   timestamptz,
    subject        text NOT NULL DEFAULT '',
    origin         text NOT NULL DEFAULT '',
    ordering_key   text COLLATE "C",
    position       bigint GENERATED BY DEFAULT AS IDENTITY,
    token          bigint NOT NULL,
    headers        text NOT NULL DEFAULT '[]',
    payload        bytea NOT NULL DEFAULT '',
    is_behind      boolean NOT NULL DEFAULT false,
    is_enqueued    boolean NOT NULL DEFAULT false,
    lane           text COLLATE "C" NOT NULL DEFAULT '',
    notes          text NOT NULL DEFAULT '',
    PRIMARY KEY (event_id, consumer_group)
);
CREATE INDEX IF NOT EXISTS "inbox_events_due" ON "inbox_pending" (consumer_group, state, available_at)
    WHERE state IN ('dead', 'discarded', 'leased');
CREATE INDEX IF NOT EXISTS "inbox_events_list" ON "inbox_pending" (consumer_group, created_at, event_id) WITH (fillfactor = 45);
CREATE INDEX IF NOT EXISTS "inbox_events_ready" ON "inbox_pending"
    (consumer_group COLLATE "POSIX", lane COLLATE "POSIX", available_at)
    WHERE state COLLATE "POSIX" = 'waiting' AND NOT is_behind;
CREATE INDEX IF NOT EXISTS "inbox_events_expiry" ON "inbox_pending"
    (consumer_group COLLATE "POSIX", available_at)
    WHERE state COLLATE "POSIX" = 'running' AND NOT is_behind;
CREATE INDEX IF NOT EXISTS "inbox_events_queued" ON "inbox_pending"
    (consumer_group COLLATE "POSIX", ordering_key COLLATE "POSIX", position)
    WHERE ordering_key IS NOT NULL AND state NOT IN ('dead', 'discarded', 'leased');
CREATE INDEX IF NOT EXISTS "inbox_events_running" ON "inbox_pending"
    (consumer_group COLLATE "POSIX", ordering_key COLLATE "POSIX", position)
    WHERE ordering_key IS NOT NULL AND (state = 'running') IS TRUE;
COMMENT ON TABLE "inbox_pending" IS 'inbox-pattern schema 4';

-- setup.steps.name
indexing pending messages

-- setup.steps.is_needed
NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = to_regclass(E'"inbox_pending"') AND attname = 'is_behind')

-- setup.steps.statements
ALTER TABLE "inbox_pending" ADD COLUMN is_behind boolean NOT NULL DEFAULT false;
CREATE INDEX IF NOT EXISTS "inbox_events_queued" ON "inbox_pending"
    (consumer_group COLLATE "POSIX", ordering_key COLLATE "POSIX", position)
    WHERE ordering_key IS NOT NULL AND state NOT IN ('dead', 'discarded', 'leased');
UPDATE "inbox_pending"
    SET ordering_key = left(ordering_key, 100) || '#' || encode(sha256(convert_to(ordering_key, 'UTF8')), 'hex')
    WHERE octet_length(ordering_key) > 2000;

-- setup.steps.name
adding lanes

-- setup.steps.is_needed
NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = to_regclass(E'"inbox_pending"') AND attname = 'lane')

-- setup.steps.statements
ALTER TABLE "inbox_pending" ADD COLUMN is_enqueued boolean NOT NULL DEFAULT false,
    ADD COLUMN lane text COLLATE "C" NOT NULL DEFAULT '', ADD COLUMN notes text NOT NULL DEFAULT '';
DO $inbox$ BEGIN
EXECUTE coalesce((SELECT 'DROP INDEX ' || string_agg(indexrelid::regclass::text, ', ')
    FROM pg_index JOIN pg_class ON pg_class.oid = indexrelid
    WHERE indrelid = to_regclass(E'"inbox_pending"') AND (relname IN (E'inbox_events_ready', E'inbox_events_order')
        OR (SELECT string_agg(attname || CASE collname WHEN 'POSIX' THEN ' COLLATE "POSIX"' ELSE '' END, ', ' ORDER BY rank)
          FROM unnest(indkey::int2[], indcollation::oid[]) WITH ORDINALITY AS part (number, collation_id, rank)
          JOIN pg_attribute ON attrelid = indrelid AND attnum = number
          LEFT JOIN pg_collation ON pg_collation.oid = collation_id) = 'consumer_group COLLATE "POSIX", state COLLATE "POSIX", available_at')), '');
END $inbox$;
CREATE INDEX IF NOT EXISTS "inbox_events_ready" ON "inbox_pending"
    (consumer_group COLLATE "POSIX", lane COLLATE "POSIX", available_at)
    WHERE state COLLATE "POSIX" = 'waiting' AND NOT is_behind;
CREATE INDEX IF NOT EXISTS "inbox_events_expiry" ON "inbox_pending"
    (consumer_group COLLATE "POSIX", available_at)
    WHERE state COLLATE "POSIX" = 'running' AND NOT is_behind;
COMMENT ON TABLE "inbox_pending" IS 'inbox-pattern schema 4';

-- setup.steps.name
moving dead letters

-- setup.steps.is_needed
to_regclass(E'"inbox_events_dead_letters"') IS NOT NULL

-- setup.steps.chunk
WITH letters AS (
    DELETE FROM "inbox_events_dead_letters" WHERE ctid = ANY (ARRAY(SELECT ctid FROM "inbox_events_dead_letters" LIMIT 500)) RETURNING *
), claimed AS (
    INSERT INTO "inbox_events" (event_id, consumer_group) SELECT event_id, consumer_group FROM letters ORDER BY 1, 2
    ON CONFLICT (event_id, consumer_group) DO NOTHING RETURNING event_id, consumer_group
), kept AS (
    SELECT l.*, c.event_id IS NULL AS had_record, c.event_id IS NULL AND NOT EXISTS (
        SELECT FROM "inbox_events" r WHERE r.event_id = l.event_id AND r.consumer_group = l.consumer_group
            AND (r.processed_at > l.died_at) IS NOT TRUE) AS is_processed
    FROM letters l LEFT JOIN claimed c USING (event_id, consumer_group)
    WHERE l.state = 'dead' OR c.event_id IS NOT NULL
), renewed AS (
    -- A running purge does not see the new pending messages yet, and would delete their old records.
    INSERT INTO "inbox_events" (event_id, consumer_group) SELECT event_id, consumer_group FROM kept WHERE had_record
    ON CONFLICT (event_id, consumer_group) DO UPDATE SET processed_at = clock_timestamp()
), parked AS (INSERT INTO "inbox_pending" AS p (event_id, consumer_group, message_id, token, attempts, created_at, published_at,
    subject, origin, headers, payload, state, available_at, error)
SELECT event_id, consumer_group, event_id::text, 0, attempts, died_at, published_at, subject, origin, headers, payload,
    CASE WHEN is_processed THEN 'discarded' ELSE 'dead' END, CASE WHEN is_processed THEN now() END,
    CASE WHEN is_processed THEN 'do not retry, because a later delivery was processed: ' ELSE '' END || error
FROM kept
ON CONFLICT (event_id, consumer_group) DO UPDATE SET
    message_id = excluded.message_id, attempts = excluded.attempts, created_at = excluded.created_at,
    published_at = excluded.published_at, subject = excluded.subject, origin = excluded.origin,
    headers = excluded.headers, payload = excluded.payload, state = excluded.state,
    available_at = excluded.available_at, error = excluded.error
WHERE p.state = 'leased') SELECT count(*) FROM letters

-- setup.steps.statements
LOCK TABLE "inbox_events_dead_letters";
WITH letters AS (
    DELETE FROM "inbox_events_dead_letters" RETURNING *
), claimed AS (
    INSERT INTO "inbox_events" (event_id, consumer_group) SELECT event_id, consumer_group FROM letters ORDER BY 1, 2
    ON CONFLICT (event_id, consumer_group) DO NOTHING RETURNING event_id, consumer_group
), kept AS (
    SELECT l.*, c.event_id IS NULL AS had_record, c.event_id IS NULL AND NOT EXISTS (
        SELECT FROM "inbox_events" r WHERE r.event_id = l.event_id AND r.consumer_group = l.consumer_group
            AND (r.processed_at > l.died_at) IS NOT TRUE) AS is_processed
    FROM letters l LEFT JOIN claimed c USING (event_id, consumer_group)
    WHERE l.state = 'dead' OR c.event_id IS NOT NULL
), renewed AS (
    -- A running purge does not see the new pending messages yet, and would delete their old records.
    INSERT INTO "inbox_events" (event_id, consumer_group) SELECT event_id, consumer_group FROM kept WHERE had_record
    ON CONFLICT (event_id, consumer_group) DO UPDATE SET processed_at = clock_timestamp()
)
INSERT INTO "inbox_pending" AS p (event_id, consumer_group, message_id, token, attempts, created_at, published_at,
    subject, origin, headers, payload, state, available_at, error)
SELECT event_id, consumer_group, event_id::text, 0, attempts, died_at, published_at, subject, origin, headers, payload,
    CASE WHEN is_processed THEN 'discarded' ELSE 'dead' END, CASE WHEN is_processed THEN now() END,
    CASE WHEN is_processed THEN 'do not retry, because a later delivery was processed: ' ELSE '' END || error
FROM kept
ON CONFLICT (event_id, consumer_group) DO UPDATE SET
    message_id = excluded.message_id, attempts = excluded.attempts, created_at = excluded.created_at,
    published_at = excluded.published_at, subject = excluded.subject, origin = excluded.origin,
    headers = excluded.headers, payload = excluded.payload, state = excluded.state,
    available_at = excluded.available_at, error = excluded.error
WHERE p.state = 'leased';
DROP TABLE "inbox_events_dead_letters";

-- setup.steps.name
adding the column for answers

-- setup.steps.is_needed
substring((SELECT description FROM pg_description WHERE objoid = to_regclass(E'"inbox_events"') AND classoid = 'pg_class'::regclass AND objsubid = 0) FROM '^inbox-pattern schema ([0-9]{1,9})')::bigint <= 2

-- setup.steps.statements
ALTER TABLE "inbox_events" ADD COLUMN IF NOT EXISTS answer bytea;
COMMENT ON TABLE "inbox_events" IS 'inbox-pattern schema 4';

-- setup.create_checkpoints.name
creating the table of checkpoints

-- setup.create_checkpoints.is_needed
NOT ((SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_checkpoints"')) = (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_events"'))) IS TRUE

-- setup.create_checkpoints.statements
DO $inbox$ BEGIN
EXECUTE 'CREATE TABLE IF NOT EXISTS ' || (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_events"'))::text
|| E'."inbox_checkpoints" (
    consumer_group text COLLATE "C" NOT NULL,
    name           text COLLATE "C" NOT NULL,
    value          text COLLATE "C" NOT NULL,
    PRIMARY KEY (consumer_group, name)
)';
END $inbox$;


-- setup.index_running.name
indexing running messages

-- setup.index_running.is_needed
NOT EXISTS (SELECT FROM pg_index JOIN pg_class ON pg_class.oid = indexrelid
                 WHERE indrelid = to_regclass(E'"inbox_pending"') AND indisvalid AND relname = E'inbox_events_running')

-- setup.index_running.statements
CREATE INDEX IF NOT EXISTS "inbox_events_running" ON "inbox_pending"
    (consumer_group COLLATE "POSIX", ordering_key COLLATE "POSIX", position)
    WHERE ordering_key IS NOT NULL AND (state = 'running') IS TRUE;

-- setup.script
DO $inbox$ BEGIN
IF (substring((SELECT description FROM pg_description WHERE objoid = to_regclass(E'"inbox_pending"') AND classoid = 'pg_class'::regclass AND objsubid = 0) FROM '^inbox-pattern schema ([0-9]{1,9})')::bigint) > 4 THEN
RAISE 'the tables of the inbox have a newer schema version than this script';
END IF;
END $inbox$;

-- creating the table of records
DO $inbox$ BEGIN
SET LOCAL lock_timeout = '1min';
PERFORM pg_advisory_xact_lock(452823510904);
PERFORM FROM pg_class LIMIT 0;
SET LOCAL lock_timeout = '2s';
IF to_regclass(E'"inbox_events"') IS NULL THEN
CREATE TABLE IF NOT EXISTS "inbox_events" (
    event_id uuid NOT NULL,
    processed_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    consumer_group text COLLATE "C" NOT NULL,
    fingerprint uuid,
    answer bytea,
    PRIMARY KEY (event_id, consumer_group)
);
CREATE INDEX IF NOT EXISTS "inbox_events_purge" ON "inbox_events"
    (consumer_group, date_trunc('minute', processed_at AT TIME ZONE 'UTC'));
END IF;
END $inbox$;

-- creating the table of pending messages
DO $inbox$ BEGIN
SET LOCAL lock_timeout = '1min';
PERFORM pg_advisory_xact_lock(452823510904);
PERFORM FROM pg_class LIMIT 0;
SET LOCAL lock_timeout = '2s';
IF to_regclass(E'"inbox_pending"') IS NULL THEN
CREATE TABLE IF NOT EXISTS "inbox_pending" (
    event_id       uuid NOT NULL,
    consumer_group text COLLATE "C" NOT NULL,
    message_id     text NOT NULL DEFAULT '',
    state          text NOT NULL CHECK (state IN ('waiting', 'running', 'dead', 'discarded', 'leased')),
    attempts       bigint NOT NULL,
    error          text NOT NULL DEFAULT '',
    available_at   timestamptz,
    created_at     timestamptz NOT NULL DEFAULT clock_timestamp(),
    published_at   timestamptz,
    subject        text NOT NULL DEFAULT '',
    origin         text NOT NULL DEFAULT '',
    ordering_key   text COLLATE "C",
    position       bigint GENERATED BY DEFAULT AS IDENTITY,
    token          bigint NOT NULL,
    headers        text NOT NULL DEFAULT '[]',
    payload        bytea NOT NULL DEFAULT '',
    is_behind      boolean NOT NULL DEFAULT false,
    is_enqueued    boolean NOT NULL DEFAULT false,
    lane           text COLLATE "C" NOT NULL DEFAULT '',
    notes          text NOT NULL DEFAULT '',
    PRIMARY KEY (event_id, consumer_group)
);
CREATE INDEX IF NOT EXISTS "inbox_events_due" ON "inbox_pending" (consumer_group, state, available_at)
    WHERE state IN ('dead', 'discarded', 'leased');
CREATE INDEX IF NOT EXISTS "inbox_events_list" ON "inbox_pending" (consumer_group, created_at, event_id) WITH (fillfactor = 45);
CREATE INDEX IF NOT EXISTS "inbox_events_ready" ON "inbox_pending"
    (consumer_group COLLATE "POSIX", lane COLLATE "POSIX", available_at)
    WHERE state COLLATE "POSIX" = 'waiting' AND NOT is_behind;
CREATE INDEX IF NOT EXISTS "inbox_events_expiry" ON "inbox_pending"
    (consumer_group COLLATE "POSIX", available_at)
    WHERE state COLLATE "POSIX" = 'running' AND NOT is_behind;
CREATE INDEX IF NOT EXISTS "inbox_events_queued" ON "inbox_pending"
    (consumer_group COLLATE "POSIX", ordering_key COLLATE "POSIX", position)
    WHERE ordering_key IS NOT NULL AND state NOT IN ('dead', 'discarded', 'leased');
CREATE INDEX IF NOT EXISTS "inbox_events_running" ON "inbox_pending"
    (consumer_group COLLATE "POSIX", ordering_key COLLATE "POSIX", position)
    WHERE ordering_key IS NOT NULL AND (state = 'running') IS TRUE;
COMMENT ON TABLE "inbox_pending" IS 'inbox-pattern schema 4';
END IF;
END $inbox$;

-- indexing pending messages
DO $inbox$ BEGIN
SET LOCAL lock_timeout = '1min';
PERFORM pg_advisory_xact_lock(452823510904);
PERFORM FROM pg_class LIMIT 0;
SET LOCAL lock_timeout = '2s';
IF NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = to_regclass(E'"inbox_pending"') AND attname = 'is_behind') THEN
ALTER TABLE "inbox_pending" ADD COLUMN is_behind boolean NOT NULL DEFAULT false;
CREATE INDEX IF NOT EXISTS "inbox_events_queued" ON "inbox_pending"
    (consumer_group COLLATE "POSIX", ordering_key COLLATE "POSIX", position)
    WHERE ordering_key IS NOT NULL AND state NOT IN ('dead', 'discarded', 'leased');
UPDATE "inbox_pending"
    SET ordering_key = left(ordering_key, 100) || '#' || encode(sha256(convert_to(ordering_key, 'UTF8')), 'hex')
    WHERE octet_length(ordering_key) > 2000;
END IF;
END $inbox$;

-- adding lanes
DO $inbox_$ BEGIN
SET LOCAL lock_timeout = '1min';
PERFORM pg_advisory_xact_lock(452823510904);
PERFORM FROM pg_class LIMIT 0;
SET LOCAL lock_timeout = '2s';
IF NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = to_regclass(E'"inbox_pending"') AND attname = 'lane') THEN
ALTER TABLE "inbox_pending" ADD COLUMN is_enqueued boolean NOT NULL DEFAULT false,
    ADD COLUMN lane text COLLATE "C" NOT NULL DEFAULT '', ADD COLUMN notes text NOT NULL DEFAULT '';
DO $inbox$ BEGIN
EXECUTE coalesce((SELECT 'DROP INDEX ' || string_agg(indexrelid::regclass::text, ', ')
    FROM pg_index JOIN pg_class ON pg_class.oid = indexrelid
    WHERE indrelid = to_regclass(E'"inbox_pending"') AND (relname IN (E'inbox_events_ready', E'inbox_events_order')
        OR (SELECT string_agg(attname || CASE collname WHEN 'POSIX' THEN ' COLLATE "POSIX"' ELSE '' END, ', ' ORDER BY rank)
          FROM unnest(indkey::int2[], indcollation::oid[]) WITH ORDINALITY AS part (number, collation_id, rank)
          JOIN pg_attribute ON attrelid = indrelid AND attnum = number
          LEFT JOIN pg_collation ON pg_collation.oid = collation_id) = 'consumer_group COLLATE "POSIX", state COLLATE "POSIX", available_at')), '');
END $inbox$;
CREATE INDEX IF NOT EXISTS "inbox_events_ready" ON "inbox_pending"
    (consumer_group COLLATE "POSIX", lane COLLATE "POSIX", available_at)
    WHERE state COLLATE "POSIX" = 'waiting' AND NOT is_behind;
CREATE INDEX IF NOT EXISTS "inbox_events_expiry" ON "inbox_pending"
    (consumer_group COLLATE "POSIX", available_at)
    WHERE state COLLATE "POSIX" = 'running' AND NOT is_behind;
COMMENT ON TABLE "inbox_pending" IS 'inbox-pattern schema 4';
END IF;
END $inbox_$;

-- moving dead letters
DO $inbox$ BEGIN
SET LOCAL lock_timeout = '1min';
PERFORM pg_advisory_xact_lock(452823510904);
PERFORM FROM pg_class LIMIT 0;
SET LOCAL lock_timeout = '2s';
IF to_regclass(E'"inbox_events_dead_letters"') IS NOT NULL THEN
LOCK TABLE "inbox_events_dead_letters";
WITH letters AS (
    DELETE FROM "inbox_events_dead_letters" RETURNING *
), claimed AS (
    INSERT INTO "inbox_events" (event_id, consumer_group) SELECT event_id, consumer_group FROM letters ORDER BY 1, 2
    ON CONFLICT (event_id, consumer_group) DO NOTHING RETURNING event_id, consumer_group
), kept AS (
    SELECT l.*, c.event_id IS NULL AS had_record, c.event_id IS NULL AND NOT EXISTS (
        SELECT FROM "inbox_events" r WHERE r.event_id = l.event_id AND r.consumer_group = l.consumer_group
            AND (r.processed_at > l.died_at) IS NOT TRUE) AS is_processed
    FROM letters l LEFT JOIN claimed c USING (event_id, consumer_group)
    WHERE l.state = 'dead' OR c.event_id IS NOT NULL
), renewed AS (
    -- A running purge does not see the new pending messages yet, and would delete their old records.
    INSERT INTO "inbox_events" (event_id, consumer_group) SELECT event_id, consumer_group FROM kept WHERE had_record
    ON CONFLICT (event_id, consumer_group) DO UPDATE SET processed_at = clock_timestamp()
)
INSERT INTO "inbox_pending" AS p (event_id, consumer_group, message_id, token, attempts, created_at, published_at,
    subject, origin, headers, payload, state, available_at, error)
SELECT event_id, consumer_group, event_id::text, 0, attempts, died_at, published_at, subject, origin, headers, payload,
    CASE WHEN is_processed THEN 'discarded' ELSE 'dead' END, CASE WHEN is_processed THEN now() END,
    CASE WHEN is_processed THEN 'do not retry, because a later delivery was processed: ' ELSE '' END || error
FROM kept
ON CONFLICT (event_id, consumer_group) DO UPDATE SET
    message_id = excluded.message_id, attempts = excluded.attempts, created_at = excluded.created_at,
    published_at = excluded.published_at, subject = excluded.subject, origin = excluded.origin,
    headers = excluded.headers, payload = excluded.payload, state = excluded.state,
    available_at = excluded.available_at, error = excluded.error
WHERE p.state = 'leased';
DROP TABLE "inbox_events_dead_letters";
END IF;
END $inbox$;

-- adding the column for answers
DO $inbox$ BEGIN
SET LOCAL lock_timeout = '1min';
PERFORM pg_advisory_xact_lock(452823510904);
PERFORM FROM pg_class LIMIT 0;
SET LOCAL lock_timeout = '2s';
IF substring((SELECT description FROM pg_description WHERE objoid = to_regclass(E'"inbox_events"') AND classoid = 'pg_class'::regclass AND objsubid = 0) FROM '^inbox-pattern schema ([0-9]{1,9})')::bigint <= 2 THEN
ALTER TABLE "inbox_events" ADD COLUMN IF NOT EXISTS answer bytea;
COMMENT ON TABLE "inbox_events" IS 'inbox-pattern schema 4';
END IF;
END $inbox$;

-- creating the table of checkpoints
DO $inbox_$ BEGIN
SET LOCAL lock_timeout = '1min';
PERFORM pg_advisory_xact_lock(452823510904);
PERFORM FROM pg_class LIMIT 0;
SET LOCAL lock_timeout = '2s';
IF NOT ((SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_checkpoints"')) = (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_events"'))) IS TRUE THEN
DO $inbox$ BEGIN
EXECUTE 'CREATE TABLE IF NOT EXISTS ' || (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_events"'))::text
|| E'."inbox_checkpoints" (
    consumer_group text COLLATE "C" NOT NULL,
    name           text COLLATE "C" NOT NULL,
    value          text COLLATE "C" NOT NULL,
    PRIMARY KEY (consumer_group, name)
)';
END $inbox$;

END IF;
END $inbox_$;

-- indexing running messages
DO $inbox$ BEGIN
SET LOCAL lock_timeout = '1min';
PERFORM pg_advisory_xact_lock(452823510904);
PERFORM FROM pg_class LIMIT 0;
SET LOCAL lock_timeout = '2s';
IF NOT EXISTS (SELECT FROM pg_index JOIN pg_class ON pg_class.oid = indexrelid
                 WHERE indrelid = to_regclass(E'"inbox_pending"') AND indisvalid AND relname = E'inbox_events_running') THEN
CREATE INDEX IF NOT EXISTS "inbox_events_running" ON "inbox_pending"
    (consumer_group COLLATE "POSIX", ordering_key COLLATE "POSIX", position)
    WHERE ordering_key IS NOT NULL AND (state = 'running') IS TRUE;
END IF;
END $inbox$;


-- functions.name
installing the SQL functions

-- functions.is_needed
to_regclass(E'"inbox_pending"') IS NOT NULL AND (obj_description(to_regprocedure((SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_message_id"' || '(text)'), 'pg_proc') IS DISTINCT FROM 'inbox-pattern functions 1 for ' || (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_events"'))::text || E'."inbox_events"' || ' and ' || (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_pending"'
OR obj_description(to_regprocedure((SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_enqueue"' || '(text, text, text, bytea, text, jsonb, interval, text)'), 'pg_proc') IS DISTINCT FROM 'inbox-pattern functions 2 for ' || (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_events"'))::text || E'."inbox_events"' || ' and ' || (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_pending"')

-- functions.statements
DO $inbox$ BEGIN
EXECUTE 'CREATE OR REPLACE FUNCTION ' || (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_message_id"' || E'(id text) RETURNS uuid STABLE LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS '
|| quote_literal(format(E'
DECLARE
    bytes bytea := convert_to(id, ''UTF8'');
    crypto regnamespace;
BEGIN
    IF id IS NULL OR encode(bytes, ''hex'') ~ ''^(0[9a-d]|20|c285|c2a0|e19a80|e2808[0-9a]|e280a[89f]|e2819f|e38080)*$''
        OR id COLLATE "C" ~ ''^(0{32}|(urn:uuid:)?0{8}(-0{4}){3}-0{12}|[{]0{8}(-0{4}){3}-0{12}[}])$'' THEN
        RAISE invalid_parameter_value USING MESSAGE = ''inbox: the message id is missing, blank or the nil UUID'';
    END IF;
    IF id COLLATE "C" ~ ''^[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}$'' THEN
        RETURN id::uuid;
    END IF;
    SELECT extnamespace INTO crypto FROM pg_extension WHERE extname = ''pgcrypto'';
    IF NOT FOUND THEN
        RAISE feature_not_supported USING MESSAGE = ''inbox: a message id that is no UUID needs the extension pgcrypto'',
            HINT = ''Run CREATE EXTENSION pgcrypto, or use a UUID as the id.'';
    END IF;
    EXECUTE ''SELECT '' || crypto::text || ''.digest($1, ''''sha1'''')'' INTO bytes USING uuid_send(''87904c99-a651-5c30-9eef-33135db32528'') || bytes;
    bytes := set_byte(set_byte(bytes, 6, get_byte(bytes, 6) & 15 | 80), 8, get_byte(bytes, 8) & 63 | 128);
    RETURN encode(substr(bytes, 1, 16), ''hex'')::uuid;
END
',
(SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_events"'))::text || E'."inbox_events"',
(SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_pending"',
(SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_message_id"',
(SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_enqueue"',
(SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_send"'));
EXECUTE 'CREATE OR REPLACE FUNCTION ' || (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_enqueue"' || E'(consumer_group text, id text, subject text, payload bytea, ordering_key text DEFAULT NULL, headers jsonb DEFAULT NULL, delay interval DEFAULT NULL, priority text DEFAULT NULL) RETURNS boolean LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS '
|| quote_literal(format(E'
#variable_conflict use_column
DECLARE
    the_id uuid := %3$s(id);
    the_group text COLLATE "C" := consumer_group;
    the_key text := ordering_key;
    the_headers text;
BEGIN
    IF (octet_length(convert_to(the_group, ''UTF8'')) BETWEEN 1 AND 255) IS NOT TRUE
        OR encode(convert_to(the_group, ''UTF8''), ''hex'') ~ ''^(..)*([01].|7f|c2[89].)'' THEN
        RAISE invalid_parameter_value USING MESSAGE = ''inbox: a consumer group has 1 to 255 bytes, and no control character'';
    ELSIF subject IS NULL OR payload IS NULL THEN
        RAISE null_value_not_allowed USING MESSAGE = ''inbox: the subject or the payload is NULL; pass an empty one instead'';
    ELSIF delay NOT BETWEEN interval ''0'' AND interval ''100 years'' THEN
        RAISE invalid_parameter_value USING MESSAGE = ''inbox: the delay is negative, or longer than 100 years'';
    ELSIF priority NOT IN (''high'', ''normal'', ''low'') THEN
        RAISE invalid_parameter_value USING MESSAGE = ''inbox: the priority must be high, normal or low'';
    ELSIF jsonb_typeof(headers) <> ''object'' OR jsonb_path_exists(headers, ''strict $.* ? (@.type() != "string")'', silent => true) THEN
        RAISE invalid_parameter_value USING MESSAGE = ''inbox: the headers must be a JSON object whose values are strings'';
    END IF;
    SELECT coalesce(jsonb_agg(jsonb_build_array(key, value)), ''[]'') INTO the_headers FROM jsonb_each(headers);
    IF octet_length(payload) > 500000000 THEN
        RAISE program_limit_exceeded USING MESSAGE = ''inbox: the payload has more than 500000000 bytes'';
    END IF;
    IF octet_length(convert_to(the_key, ''UTF8'')) > 2000 THEN
        the_key := left(the_key, 100) || ''#'' || encode(sha256(convert_to(the_key, ''UTF8'')), ''hex'');
    END IF;

    FOR attempt IN 1..3 LOOP
        INSERT INTO %1$s (event_id, consumer_group) VALUES (the_id, the_group) ON CONFLICT (event_id, consumer_group) DO NOTHING;
        IF FOUND THEN
            INSERT INTO %2$s AS p (consumer_group, event_id, state, attempts, token, message_id, subject, headers, payload,
                available_at, ordering_key, lane, is_enqueued)
            VALUES (the_group, the_id, ''waiting'', 0, 0, $2, $3, the_headers, $4,
                clock_timestamp() + coalesce($7, interval ''0''), the_key, coalesce(nullif($8, ''normal''), ''''), true)
            ON CONFLICT (event_id, consumer_group) DO UPDATE SET
    state = excluded.state, attempts = excluded.attempts, available_at = excluded.available_at,
    token = excluded.token, message_id = excluded.message_id, error = excluded.error,
    published_at = excluded.published_at, subject = excluded.subject, origin = excluded.origin,
    ordering_key = excluded.ordering_key, headers = excluded.headers, payload = excluded.payload,
    created_at = excluded.created_at, position = excluded.position, is_behind = excluded.is_behind,
    is_enqueued = excluded.is_enqueued, lane = excluded.lane, notes = excluded.notes
WHERE p.state IN (''waiting'', ''dead'') OR p.token = excluded.token OR p.available_at <= clock_timestamp();
            IF FOUND THEN
                RETURN true;
            END IF;
            RAISE serialization_failure USING MESSAGE = ''inbox: a consumer holds a lease on a message with this id; try again'';
        END IF;
        PERFORM FROM %1$s WHERE event_id = the_id AND consumer_group = the_group FOR KEY SHARE;
        IF FOUND THEN
            RETURN false;
        END IF;
    END LOOP;
    RAISE object_not_in_prerequisite_state USING MESSAGE = ''inbox: the record of the message was not stored, and cannot be read'',
        HINT = ''Check whether a trigger or row security hides records from this role.'';
END
',
(SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_events"'))::text || E'."inbox_events"',
(SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_pending"',
(SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_message_id"',
(SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_enqueue"',
(SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_send"'));
DECLARE
    former regprocedure := to_regprocedure((SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_enqueue"' || '(text, text, text, bytea, text, jsonb, interval)');
    successor regprocedure := to_regprocedure((SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_enqueue"' || '(text, text, text, bytea, text, jsonb, interval, text)');
    command text;
BEGIN
    IF former IS NOT NULL THEN
        EXECUTE format('ALTER FUNCTION %s OWNER TO %s', successor, (SELECT proowner::regrole FROM pg_proc WHERE oid = former));
        FOR command IN
            SELECT format(CASE WHEN oid = successor THEN 'REVOKE ALL ON FUNCTION %s FROM %s'
                    WHEN is_grantable THEN 'GRANT EXECUTE ON FUNCTION %s TO %s WITH GRANT OPTION'
                    ELSE 'GRANT EXECUTE ON FUNCTION %s TO %s' END,
                successor, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END)
            FROM pg_proc, aclexplode(coalesce(proacl, acldefault('f', proowner)))
            WHERE oid IN (former, successor) ORDER BY oid = former
        LOOP
            EXECUTE command;
        END LOOP;
        IF (SELECT prosecdef FROM pg_proc WHERE oid = former) THEN
            EXECUTE format('ALTER FUNCTION %s SECURITY DEFINER', successor);
        END IF;
        FOR command IN
            SELECT format('ALTER FUNCTION %s SET %I TO %s', successor, option_name, coalesce(list, quote_literal(option_value)))
            FROM pg_options_to_table((SELECT proconfig FROM pg_proc WHERE oid = former)), LATERAL (
                SELECT string_agg(quote_literal(coalesce(replace(item[1], '""', '"'), lower(item[2]))), ', ') AS list
                FROM regexp_matches(option_value, '"((?:[^"]|"")*)"|([^, ]+)', 'g') AS item
                WHERE option_name IN ('search_path', 'temp_tablespaces')) AS items
        LOOP
            EXECUTE command;
        END LOOP;
        EXECUTE format('ALTER FUNCTION %s RENAME TO %s', former, E'"inbox_enqueue_v1"');
    END IF;
END;
EXECUTE 'CREATE OR REPLACE FUNCTION ' || (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_enqueue"' || E'(consumer_group text, id text, subject text, payload text, ordering_key text DEFAULT NULL, headers jsonb DEFAULT NULL, delay interval DEFAULT NULL, priority text DEFAULT NULL) RETURNS boolean LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS '
|| quote_literal(format(E'
BEGIN
    RETURN %4$s(consumer_group, id, subject, convert_to(payload, ''UTF8''), ordering_key, headers, delay, priority);
END
',
(SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_events"'))::text || E'."inbox_events"',
(SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_pending"',
(SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_message_id"',
(SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_enqueue"',
(SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_send"'));
DECLARE
    former regprocedure := to_regprocedure((SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_enqueue"' || '(text, text, text, text, text, jsonb, interval)');
    successor regprocedure := to_regprocedure((SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_enqueue"' || '(text, text, text, text, text, jsonb, interval, text)');
    command text;
BEGIN
    IF former IS NOT NULL THEN
        EXECUTE format('ALTER FUNCTION %s OWNER TO %s', successor, (SELECT proowner::regrole FROM pg_proc WHERE oid = former));
        FOR command IN
            SELECT format(CASE WHEN oid = successor THEN 'REVOKE ALL ON FUNCTION %s FROM %s'
                    WHEN is_grantable THEN 'GRANT EXECUTE ON FUNCTION %s TO %s WITH GRANT OPTION'
                    ELSE 'GRANT EXECUTE ON FUNCTION %s TO %s' END,
                successor, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END)
            FROM pg_proc, aclexplode(coalesce(proacl, acldefault('f', proowner)))
            WHERE oid IN (former, successor) ORDER BY oid = former
        LOOP
            EXECUTE command;
        END LOOP;
        IF (SELECT prosecdef FROM pg_proc WHERE oid = former) THEN
            EXECUTE format('ALTER FUNCTION %s SECURITY DEFINER', successor);
        END IF;
        FOR command IN
            SELECT format('ALTER FUNCTION %s SET %I TO %s', successor, option_name, coalesce(list, quote_literal(option_value)))
            FROM pg_options_to_table((SELECT proconfig FROM pg_proc WHERE oid = former)), LATERAL (
                SELECT string_agg(quote_literal(coalesce(replace(item[1], '""', '"'), lower(item[2]))), ', ') AS list
                FROM regexp_matches(option_value, '"((?:[^"]|"")*)"|([^, ]+)', 'g') AS item
                WHERE option_name IN ('search_path', 'temp_tablespaces')) AS items
        LOOP
            EXECUTE command;
        END LOOP;
        EXECUTE format('ALTER FUNCTION %s RENAME TO %s', former, E'"inbox_enqueue_v1"');
    END IF;
END;
EXECUTE 'CREATE OR REPLACE FUNCTION ' || (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_send"' || E'(consumer_group text, id text, subject text, payload bytea, ordering_key text DEFAULT NULL, headers jsonb DEFAULT NULL, delay interval DEFAULT NULL, priority text DEFAULT NULL) RETURNS boolean LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS '
|| quote_literal(format(E'
DECLARE
    outbox text := nullif(consumer_group, '''') || ''-outbox'';
BEGIN
    IF subject IS NULL OR encode(convert_to(subject, ''UTF8''), ''hex'') ~ ''^(0[9a-d]|20|c285|c2a0|e19a80|e2808[0-9a]|e280a[89f]|e2819f|e38080)*$'' THEN
        RAISE invalid_parameter_value USING MESSAGE = ''inbox: cannot send a message without a subject'';
    END IF;
    IF octet_length(convert_to(id, ''UTF8'')) > 255 THEN
        id := %3$s(id);
    END IF;
    IF jsonb_typeof(headers) = ''object'' THEN
        SELECT jsonb_object_agg(key, value) INTO headers FROM jsonb_each(headers)
        WHERE lower(key COLLATE "C") NOT IN (''inbox-outbox'', ''inbox-reread'')
            AND (lower(key COLLATE "C") <> ''inbox-key'' OR ordering_key IS NULL);
    END IF;
    headers := coalesce(headers, ''{}'') || jsonb_strip_nulls(jsonb_build_object(''Inbox-Outbox'', outbox, ''Inbox-Key'', ordering_key));
    RETURN %4$s(outbox, id, subject, payload, ordering_key, headers, delay, priority);
END
',
(SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_events"'))::text || E'."inbox_events"',
(SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_pending"',
(SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_message_id"',
(SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_enqueue"',
(SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_send"'));
DECLARE
    former regprocedure := to_regprocedure((SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_send"' || '(text, text, text, bytea, text, jsonb, interval)');
    successor regprocedure := to_regprocedure((SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_send"' || '(text, text, text, bytea, text, jsonb, interval, text)');
    command text;
BEGIN
    IF former IS NOT NULL THEN
        EXECUTE format('ALTER FUNCTION %s OWNER TO %s', successor, (SELECT proowner::regrole FROM pg_proc WHERE oid = former));
        FOR command IN
            SELECT format(CASE WHEN oid = successor THEN 'REVOKE ALL ON FUNCTION %s FROM %s'
                    WHEN is_grantable THEN 'GRANT EXECUTE ON FUNCTION %s TO %s WITH GRANT OPTION'
                    ELSE 'GRANT EXECUTE ON FUNCTION %s TO %s' END,
                successor, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END)
            FROM pg_proc, aclexplode(coalesce(proacl, acldefault('f', proowner)))
            WHERE oid IN (former, successor) ORDER BY oid = former
        LOOP
            EXECUTE command;
        END LOOP;
        IF (SELECT prosecdef FROM pg_proc WHERE oid = former) THEN
            EXECUTE format('ALTER FUNCTION %s SECURITY DEFINER', successor);
        END IF;
        FOR command IN
            SELECT format('ALTER FUNCTION %s SET %I TO %s', successor, option_name, coalesce(list, quote_literal(option_value)))
            FROM pg_options_to_table((SELECT proconfig FROM pg_proc WHERE oid = former)), LATERAL (
                SELECT string_agg(quote_literal(coalesce(replace(item[1], '""', '"'), lower(item[2]))), ', ') AS list
                FROM regexp_matches(option_value, '"((?:[^"]|"")*)"|([^, ]+)', 'g') AS item
                WHERE option_name IN ('search_path', 'temp_tablespaces')) AS items
        LOOP
            EXECUTE command;
        END LOOP;
        EXECUTE format('ALTER FUNCTION %s RENAME TO %s', former, E'"inbox_send_v1"');
    END IF;
END;
EXECUTE 'CREATE OR REPLACE FUNCTION ' || (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_send"' || E'(consumer_group text, id text, subject text, payload text, ordering_key text DEFAULT NULL, headers jsonb DEFAULT NULL, delay interval DEFAULT NULL, priority text DEFAULT NULL) RETURNS boolean LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS '
|| quote_literal(format(E'
BEGIN
    RETURN %5$s(consumer_group, id, subject, convert_to(payload, ''UTF8''), ordering_key, headers, delay, priority);
END
',
(SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_events"'))::text || E'."inbox_events"',
(SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_pending"',
(SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_message_id"',
(SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_enqueue"',
(SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_send"'));
DECLARE
    former regprocedure := to_regprocedure((SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_send"' || '(text, text, text, text, text, jsonb, interval)');
    successor regprocedure := to_regprocedure((SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_send"' || '(text, text, text, text, text, jsonb, interval, text)');
    command text;
BEGIN
    IF former IS NOT NULL THEN
        EXECUTE format('ALTER FUNCTION %s OWNER TO %s', successor, (SELECT proowner::regrole FROM pg_proc WHERE oid = former));
        FOR command IN
            SELECT format(CASE WHEN oid = successor THEN 'REVOKE ALL ON FUNCTION %s FROM %s'
                    WHEN is_grantable THEN 'GRANT EXECUTE ON FUNCTION %s TO %s WITH GRANT OPTION'
                    ELSE 'GRANT EXECUTE ON FUNCTION %s TO %s' END,
                successor, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END)
            FROM pg_proc, aclexplode(coalesce(proacl, acldefault('f', proowner)))
            WHERE oid IN (former, successor) ORDER BY oid = former
        LOOP
            EXECUTE command;
        END LOOP;
        IF (SELECT prosecdef FROM pg_proc WHERE oid = former) THEN
            EXECUTE format('ALTER FUNCTION %s SECURITY DEFINER', successor);
        END IF;
        FOR command IN
            SELECT format('ALTER FUNCTION %s SET %I TO %s', successor, option_name, coalesce(list, quote_literal(option_value)))
            FROM pg_options_to_table((SELECT proconfig FROM pg_proc WHERE oid = former)), LATERAL (
                SELECT string_agg(quote_literal(coalesce(replace(item[1], '""', '"'), lower(item[2]))), ', ') AS list
                FROM regexp_matches(option_value, '"((?:[^"]|"")*)"|([^, ]+)', 'g') AS item
                WHERE option_name IN ('search_path', 'temp_tablespaces')) AS items
        LOOP
            EXECUTE command;
        END LOOP;
        EXECUTE format('ALTER FUNCTION %s RENAME TO %s', former, E'"inbox_send_v1"');
    END IF;
END;
EXECUTE 'COMMENT ON FUNCTION ' || (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_message_id"' || '(text)' || ' IS ' || quote_literal('inbox-pattern functions 1 for ' || (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_events"'))::text || E'."inbox_events"' || ' and ' || (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_pending"');
EXECUTE 'COMMENT ON FUNCTION ' || (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_enqueue"' || '(text, text, text, bytea, text, jsonb, interval, text)' || ' IS ' || quote_literal('inbox-pattern functions 2 for ' || (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_events"'))::text || E'."inbox_events"' || ' and ' || (SELECT relnamespace::regnamespace FROM pg_class WHERE oid = to_regclass(E'"inbox_pending"'))::text || E'."inbox_pending"');
END $inbox$;


