-- Import into PostgreSQL.
\encoding UTF8
BEGIN;
CREATE TEMPORARY TABLE old_events (event_id uuid, consumer_group text, processed_at bigint, fingerprint uuid, answer text);
CREATE TEMPORARY TABLE old_pending (position bigint, event_id uuid, consumer_group text, state text, attempts bigint,
    token bigint, available_at bigint, created_at bigint, published_at bigint, message_id text, error text, subject text,
    origin text, ordering_key text, headers text, payload text, lane text, notes text);
\copy old_events FROM 'events.csv' CSV
\copy old_pending FROM 'pending.csv' CSV
\copy inbox_checkpoints (consumer_group, name, value) FROM 'checkpoints.csv' CSV

-- In SQLite, a dead letter that blocks its key is due in the year 9999. Here it has no time.
CREATE FUNCTION pg_temp.as_time(bigint) RETURNS timestamptz LANGUAGE sql AS
    $$ SELECT timestamptz 'epoch' + nullif($1, 253370764800000) * interval '1 millisecond' $$;
-- PostgreSQL's store replaces NUL in text, and shortens long keys.
CREATE FUNCTION pg_temp.as_text(text) RETURNS text LANGUAGE sql AS
    $$ SELECT convert_from(decode(replace(regexp_replace($1, '..', '\& ', 'g'), '00', 'EFBFBD'), 'hex'), 'UTF8') $$;
CREATE FUNCTION pg_temp.as_key(text) RETURNS text LANGUAGE sql AS
    $$ SELECT CASE WHEN octet_length($1) <= 2000 THEN $1
              ELSE left($1, 100) || '#' || encode(sha256(convert_to($1, 'UTF8')), 'hex') END $$;

INSERT INTO inbox_events (event_id, consumer_group, processed_at, fingerprint, answer)
SELECT event_id, consumer_group, pg_temp.as_time(processed_at), fingerprint, decode(answer, 'hex') FROM old_events;
-- PostgreSQL's store orders exports and bulk retries by created_at, then by id. SQLite stores only milliseconds, so we
-- add 0, 1, 2, ... microseconds to keep the order within each millisecond.
INSERT INTO inbox_pending (event_id, consumer_group, state, attempts, token, available_at, created_at, published_at,
    message_id, error, subject, origin, ordering_key, headers, payload, lane, notes)
SELECT event_id, consumer_group, state, attempts, token,
    pg_temp.as_time(available_at),
    pg_temp.as_time(created_at) + interval '1 microsecond'
        * (row_number() OVER (PARTITION BY consumer_group, created_at ORDER BY position) - 1),
    pg_temp.as_time(published_at),
    pg_temp.as_text(message_id), pg_temp.as_text(error), pg_temp.as_text(subject), pg_temp.as_text(origin),
    pg_temp.as_key(pg_temp.as_text(ordering_key)), headers, decode(payload, 'hex'),
    pg_temp.as_text(lane), pg_temp.as_text(notes)
FROM old_pending ORDER BY position;
COMMIT;
