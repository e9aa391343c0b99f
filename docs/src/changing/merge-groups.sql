-- Merge a group into another.
BEGIN;
CREATE TEMPORARY TABLE renames AS
    SELECT 'billing' || column1 AS old_name, 'invoicing' || column1 AS new_name, column1 AS suffix
    FROM (VALUES (''), ('/inbox-timers'), ('-outbox'), ('-outbox/inbox-timers')) AS suffixes;
UPDATE inbox_events SET fingerprint = NULL FROM renames WHERE consumer_group = old_name AND suffix = '-outbox';
UPDATE inbox_pending AS moved SET consumer_group = new_name FROM renames WHERE consumer_group = old_name
    AND NOT EXISTS (SELECT 1 FROM inbox_events WHERE event_id = moved.event_id AND consumer_group = new_name)
    AND NOT EXISTS (SELECT 1 FROM inbox_pending WHERE event_id = moved.event_id AND consumer_group = new_name);
UPDATE inbox_events AS moved SET consumer_group = new_name FROM renames WHERE consumer_group = old_name
    AND NOT EXISTS (SELECT 1 FROM inbox_events WHERE event_id = moved.event_id AND consumer_group = new_name)
    AND NOT EXISTS (SELECT 1 FROM inbox_pending WHERE event_id = moved.event_id AND consumer_group = old_name);
-- The new group has its own timers and schedules with the remaining names.
DELETE FROM inbox_pending WHERE consumer_group IN (SELECT old_name FROM renames WHERE suffix LIKE '%timers');
COMMIT;
