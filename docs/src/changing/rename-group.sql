-- Rename a group.
BEGIN;
CREATE TEMPORARY TABLE renames AS
    SELECT 'billing' || column1 AS old_name, 'invoicing' || column1 AS new_name, column1 AS suffix
    FROM (VALUES (''), ('/inbox-timers'), ('-outbox'), ('-outbox/inbox-timers')) AS suffixes;
-- The fingerprint of a sent message covers the name of its outbox.
UPDATE inbox_events SET fingerprint = NULL FROM renames WHERE consumer_group = old_name AND suffix = '-outbox';
UPDATE inbox_events SET consumer_group = new_name FROM renames WHERE consumer_group = old_name;
UPDATE inbox_pending SET consumer_group = new_name FROM renames WHERE consumer_group = old_name;
UPDATE inbox_checkpoints SET consumer_group = new_name FROM renames WHERE consumer_group = old_name;
COMMIT;
