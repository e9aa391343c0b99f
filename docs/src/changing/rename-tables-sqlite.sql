-- Rename the tables of SQLite.
BEGIN;
ALTER TABLE inbox_events RENAME TO billing_events;
ALTER TABLE inbox_events_schema RENAME TO billing_events_schema;
ALTER TABLE inbox_pending RENAME TO billing_pending;
ALTER TABLE inbox_checkpoints RENAME TO billing_checkpoints;
-- `setup` creates the rest again under the new names.
DROP TRIGGER inbox_pending_inserted;
DROP TRIGGER inbox_pending_updated;
DROP TRIGGER inbox_pending_deleted;
DROP TRIGGER inbox_pending_replaced;
DROP TRIGGER IF EXISTS inbox_pending_lockout;
DROP TABLE inbox_pending_heads;
DROP INDEX inbox_events_by_age;
DROP INDEX inbox_pending_due;
DROP INDEX inbox_pending_list;
DROP INDEX inbox_pending_order;
COMMIT;
