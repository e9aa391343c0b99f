-- Export from SQLite.
.headers off
.mode csv
.once events.csv
SELECT hex(event_id), consumer_group, processed_at, nullif(hex(fingerprint), ''), iif(answer IS NULL, NULL, hex(answer))
FROM inbox_events;
.once pending.csv
SELECT position, hex(event_id), consumer_group, state, attempts, token, available_at, created_at, published_at,
    hex(message_id), hex(error), hex(subject), hex(origin), iif(ordering_key IS NULL, NULL, hex(ordering_key)),
    headers, hex(payload), hex(lane), hex(notes)
FROM inbox_pending;
.once checkpoints.csv
SELECT consumer_group, name, value FROM inbox_checkpoints;
