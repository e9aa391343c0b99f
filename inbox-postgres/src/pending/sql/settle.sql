-- Deletes pending messages whose fencing token is still current, even if the lease has expired.

-- Runs in the handler's transaction. Returns a `settled_row`, or no row if the lease was lost.
-- name: settle_one
WITH settled AS (
    DELETE FROM {pending} p USING (SELECT :id, :token) AS lease (event_id, token) WHERE {has_lease}
    RETURNING p.event_id, p.state, p.is_enqueued, p.created_at
), processed AS ({stamp_records()})
SELECT {identity}, state FROM settled

-- Returns a `settled_batch_row`.
-- name: settle_batch
WITH settled AS (
    DELETE FROM {pending} p USING {leases} WHERE {has_lease} RETURNING p.event_id, p.state, p.is_enqueued, p.created_at
), processed AS ({stamp_records(ORDER BY event_id)})
SELECT {identity}, {id_list} FILTER (WHERE state = 'running'), {id_list} FILTER (WHERE state = 'leased') FROM settled

-- For the outbox, whose records keep their time.
-- name: finish
DELETE FROM {pending} p USING {leases} WHERE {has_lease}

-- A running message got its record when it entered the pending table, so only `processed_at` changes. Unlike an
-- `UPDATE`, which can pick the purge index, an upsert always finds the record by primary key.
--
-- That write is a third of the server's work per job, so a record that is less than two seconds old goes without. Only
-- an enqueued message is known to be as old as its record.
-- name: stamp_records(order)
INSERT INTO {records} (consumer_group, event_id)
SELECT :group, event_id FROM settled
WHERE state = 'running' AND NOT (is_enqueued AND created_at > (SELECT clock_timestamp() - interval '2 seconds')) {order}
ON CONFLICT (event_id, consumer_group) DO UPDATE SET processed_at = clock_timestamp()

-- Returns a row if the current role may write a record's answer. Its value is 1 if it may write `processed_at` too.
-- name: may_write_outcome
SELECT count(*) FILTER (WHERE attname = 'processed_at') FROM pg_attribute
WHERE attrelid = {records_oid} AND attname IN ('event_id', 'consumer_group', 'answer', 'processed_at')
    AND has_column_privilege(attrelid, attnum, CASE WHEN attname IN ('answer', 'processed_at') THEN 'UPDATE' ELSE 'SELECT' END)
HAVING count(*) FILTER (WHERE attname <> 'processed_at') = 3
