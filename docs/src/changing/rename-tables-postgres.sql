-- Rename the tables of PostgreSQL.
BEGIN;
ALTER TABLE inbox_events RENAME TO billing_events;
ALTER TABLE inbox_pending RENAME TO billing_pending;
ALTER TABLE inbox_checkpoints RENAME TO billing_checkpoints;
ALTER INDEX IF EXISTS inbox_events_purge RENAME TO billing_events_purge;
ALTER INDEX IF EXISTS inbox_events_due RENAME TO billing_events_due;
ALTER INDEX IF EXISTS inbox_events_list RENAME TO billing_events_list;
ALTER INDEX IF EXISTS inbox_events_ready RENAME TO billing_events_ready;
ALTER INDEX IF EXISTS inbox_events_expiry RENAME TO billing_events_expiry;
ALTER INDEX IF EXISTS inbox_events_queued RENAME TO billing_events_queued;
ALTER INDEX IF EXISTS inbox_events_running RENAME TO billing_events_running;
COMMIT;
