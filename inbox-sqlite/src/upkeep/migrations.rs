//! The SQL that creates and migrates the tables. Every script except [`add_column`] is idempotent.

use inbox_core::SchemaVersion;

use crate::schema::{NOW, Names, quote};

/// The suffixes of the triggers' names.
pub(crate) const TRIGGERS: [&str; 4] = ["inserted", "updated", "deleted", "replaced"];

/// An SQL expression for the lane under which the heads table lists a pending row.
const HEAD_LANE: &str = "iif(state = 'waiting', lane, '')";

/// Returns a script that creates any missing tables and their indexes, as in schema version 3.
pub(crate) fn tables(names: &Names) -> String {
    let Names {
        table, pending, by_key, ..
    } = names;
    let by_age = quote(&format!("{}_by_age", names.plain));
    let [due, list] = ["due", "list"].map(|suffix| names.of_pending(suffix));
    // `WITHOUT ROWID` stores records in the primary key's B-tree, which saves each claim a write to a second B-tree.
    format!(
        "CREATE TABLE IF NOT EXISTS {table} (
    event_id       BLOB    NOT NULL,
    consumer_group TEXT    NOT NULL,
    processed_at   INTEGER NOT NULL DEFAULT ({NOW}), -- milliseconds since 1970 (UTC)
    fingerprint    BLOB,
    answer         BLOB,
    PRIMARY KEY (event_id, consumer_group)
) STRICT, WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS {by_age} ON {table} (consumer_group, processed_at);

CREATE TABLE IF NOT EXISTS {pending} ( -- times are in milliseconds since 1970 (UTC)
    event_id       BLOB    NOT NULL,
    consumer_group TEXT    NOT NULL,
    message_id     TEXT    NOT NULL DEFAULT '',
    state          TEXT    NOT NULL CHECK (state IN ('waiting', 'running', 'dead', 'discarded', 'leased')),
    attempts       INTEGER NOT NULL,
    error          TEXT    NOT NULL DEFAULT '',
    available_at   INTEGER,             -- when the next run is due, the lease ends, or the message was discarded
    created_at     INTEGER NOT NULL DEFAULT ({NOW}),
    published_at   INTEGER,
    subject        TEXT    NOT NULL DEFAULT '',
    origin         TEXT    NOT NULL DEFAULT '',
    ordering_key   TEXT,
    position       INTEGER PRIMARY KEY, -- the order in which messages were parked
    token          INTEGER NOT NULL,
    headers        TEXT    NOT NULL DEFAULT '[]',
    payload        BLOB    NOT NULL DEFAULT x'',
    UNIQUE (event_id, consumer_group)
) STRICT;
CREATE INDEX IF NOT EXISTS {due} ON {pending} (consumer_group, state, available_at);
CREATE INDEX IF NOT EXISTS {list} ON {pending} (consumer_group, created_at, event_id);
CREATE INDEX IF NOT EXISTS {by_key} ON {pending} (consumer_group, ordering_key, position)
    WHERE state IN ('waiting', 'running');
"
    )
}

/// The columns that schema version 4 adds to the pending table.
pub(crate) const NEW_COLUMNS: [&str; 2] = ["lane", "notes"];

/// Returns a statement that adds one of the [`NEW_COLUMNS`]. It fails if the column exists, because SQLite has no
/// `ADD COLUMN IF NOT EXISTS`.
pub(crate) fn add_column(Names { pending, .. }: &Names, column: &str) -> String {
    format!("ALTER TABLE {pending} ADD COLUMN {column} TEXT NOT NULL DEFAULT '';\n")
}

/// Returns a script that creates or recreates the *heads* table, and fills it.
///
/// A head is a waiting or running message that is not queued behind an earlier message with the same ordering key.
/// Dequeuing reads only heads to find due messages, so it never scans long queues. Running heads are listed under the
/// default lane, so that one index lookup finds the expired leases of all lanes.
///
/// Triggers maintain the table, so it stays correct whichever statement changes a pending row.
pub(crate) fn heads(names: &Names) -> String {
    let Names { pending, heads, .. } = names;
    let due = names.of_pending("heads_due");
    let [inserted, updated, deleted, replaced] = TRIGGERS.map(|suffix| names.of_pending(suffix));
    let columns = format!("position, consumer_group, ordering_key, state, available_at, {HEAD_LANE}");
    // Build the trigger bodies, which keep the first message of each ordering key in the heads table. A change to a
    // pending row can only affect two entries: the row's own, and that of the next message with the same key.
    //
    // We delete both entries by position, so the heads table needs no index on the ordering key. With many pending
    // messages, such an index would cost an extra page write per change.
    let [refresh_new, refresh_old] = ["NEW", "OLD"].map(|row| {
        format!(
            "DELETE FROM {heads} WHERE position = {row}.position;
    DELETE FROM {heads} WHERE position = (
        {first} AND position > {row}.position);
    INSERT INTO {heads} SELECT {columns} FROM {pending}
    WHERE state IN ('waiting', 'running') AND position = {head}
    ON CONFLICT (position) DO NOTHING;",
            first = first_with_key_of(names, row),
            head = head_of(names, row),
        )
    });
    let head = head_of(names, "message");
    format!(
        "DROP TRIGGER IF EXISTS {inserted};
DROP TRIGGER IF EXISTS {updated};
DROP TRIGGER IF EXISTS {deleted};
DROP TABLE IF EXISTS {heads};
CREATE TABLE {heads} ( -- the pending messages that no earlier message blocks
    position       INTEGER PRIMARY KEY,
    consumer_group TEXT NOT NULL,
    ordering_key   TEXT,
    state          TEXT NOT NULL,
    available_at   INTEGER,
    lane           TEXT NOT NULL DEFAULT '' -- empty while the message is running
) STRICT;
CREATE INDEX {due} ON {heads} (consumer_group, state, lane, available_at);
CREATE TRIGGER {inserted} AFTER INSERT ON {pending} BEGIN
    {refresh_new}
END;
CREATE TRIGGER {updated} AFTER UPDATE OF state, available_at, lane ON {pending} BEGIN
    {refresh_new}
END;
CREATE TRIGGER {deleted} AFTER DELETE ON {pending} BEGIN
    {refresh_old}
END;
-- REPLACE would delete the previous row without running the trigger above.
CREATE TRIGGER IF NOT EXISTS {replaced} BEFORE INSERT ON {pending} WHEN NEW.state <> 'leased' BEGIN
    DELETE FROM {pending} WHERE event_id = NEW.event_id AND consumer_group = NEW.consumer_group;
END;
INSERT INTO {heads} SELECT {columns} FROM {pending} message
    WHERE state IN ('waiting', 'running') AND position = {head};
"
    )
}

fn first_with_key_of(Names { pending, by_key, .. }: &Names, row: &str) -> String {
    format!(
        "SELECT min(position) FROM {pending} INDEXED BY {by_key}
        WHERE consumer_group = {row}.consumer_group AND ordering_key = {row}.ordering_key
            AND state IN ('waiting', 'running')"
    )
}

/// Returns an SQL expression for the position of the first waiting or running message with the same ordering key as
/// `row`. If `row` has no ordering key, the result is its own position.
fn head_of(names: &Names, row: &str) -> String {
    let first = first_with_key_of(names, row);
    format!("CASE WHEN {row}.ordering_key IS NULL THEN {row}.position ELSE (\n        {first}) END")
}

/// Returns a query that checks whether the heads table, which lists the first message of each ordering key, disagrees
/// with the pending table. The query examines at most `?1` rows of each table.
pub(crate) fn has_wrong_heads(names: &Names) -> String {
    let Names { pending, heads, .. } = names;
    let is_head = format!(
        "message.state IN ('waiting', 'running') AND message.position = {}",
        head_of(names, "message")
    );
    let is_same = "head.position = message.position AND head.consumer_group = message.consumer_group
        AND head.ordering_key IS message.ordering_key AND head.state = message.state
        AND head.available_at IS message.available_at AND head.lane = message.lane";
    let messages = format!(
        "SELECT position, consumer_group, ordering_key, state, available_at, {HEAD_LANE} AS lane FROM {pending}"
    );
    format!(
        "SELECT EXISTS (
             SELECT 1 FROM ({messages} LIMIT ?1) message
             WHERE {is_head} AND NOT EXISTS (SELECT 1 FROM {heads} head WHERE {is_same})
         ) OR EXISTS (
             SELECT 1 FROM (SELECT * FROM {heads} LIMIT ?1) head
             WHERE NOT EXISTS (SELECT 1 FROM ({messages}) message WHERE {is_same} AND {is_head}))"
    )
}

/// Returns a script that moves up to `limit` dead letters (all if `None`) from the version 1 table to the pending
/// table.
pub(crate) fn move_dead_letters(names: &Names, limit: Option<u32>) -> String {
    let Names {
        table,
        pending,
        dead_letters,
        ..
    } = names;
    let limit = limit.map_or_else(String::new, |limit| format!(" LIMIT {limit}"));
    let step = format!("SELECT rowid FROM {dead_letters} ORDER BY rowid{limit}");
    format!(
        "-- Schema version 1 kept dead letters in this table.
CREATE TABLE IF NOT EXISTS {dead_letters} (
    event_id, consumer_group, died_at, state, attempts, published_at, subject, origin, error, headers, payload);
-- A dead letter was committed together with its record, and letters in other states have none. Any other record means
-- that the message was processed after all, so it must not become a dead letter. A letter's own record can be a
-- moment later, because version 1 set its time again before a slow commit.
INSERT INTO {pending} (event_id, consumer_group, message_id, state, available_at, attempts, error, created_at,
    published_at, subject, origin, token, headers, payload)
SELECT event_id, consumer_group,
    printf('%.8s-%.4s-%.4s-%.4s-%s', id, substr(id, 9), substr(id, 13), substr(id, 17), substr(id, 21)),
    iif(is_later, 'discarded', 'dead'), iif(is_later, {NOW}, NULL),
    attempts, iif(is_later, 'do not retry, because a later delivery was processed: ', '') || error,
    died_at, published_at, subject, origin, 0, headers, payload
FROM (SELECT letter.*, lower(hex(event_id)) AS id, processed_at > died_at + 1000 AS is_later
      FROM {dead_letters} letter LEFT JOIN {table} USING (event_id, consumer_group)
      WHERE letter.rowid IN ({step}) AND (state = 'dead' OR processed_at IS NULL)) moved
WHERE NOT EXISTS (SELECT 1 FROM {pending} WHERE event_id = moved.event_id AND consumer_group = moved.consumer_group);
-- Without a record, both a redelivery and a retry would process the message.
INSERT INTO {table} (event_id, consumer_group, processed_at)
SELECT event_id, consumer_group, died_at
FROM {dead_letters} letter JOIN {pending} message USING (event_id, consumer_group)
WHERE letter.rowid IN ({step}) AND message.state = 'dead'
ON CONFLICT (event_id, consumer_group) DO NOTHING;
DELETE FROM {dead_letters} WHERE rowid IN ({step});
"
    )
}

/// Returns a script that drops the version 1 dead letter table and stores the schema version. Run it only after all
/// dead letters have been moved.
pub(crate) fn finish(names: &Names) -> String {
    let Names {
        dead_letters, versions, ..
    } = names;
    let current = SchemaVersion::CURRENT.get();
    format!(
        "DROP TABLE IF EXISTS {dead_letters};
CREATE TABLE IF NOT EXISTS {versions} (version INTEGER PRIMARY KEY) STRICT;
INSERT INTO {versions} SELECT {current} WHERE NOT EXISTS (SELECT 1 FROM {versions} WHERE version >= {current});
"
    )
}
