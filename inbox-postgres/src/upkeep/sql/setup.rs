//! The table definitions, and the steps that create the tables or migrate them from older schema versions.
//!
//! Each step checks the catalog to decide whether it is needed, and makes its schema changes in one transaction. Both
//! `setup` and the `setup_sql` script can therefore be interrupted, repeated, and run concurrently.

use std::fmt::Write as _;

use inbox_core::SchemaVersion;

use super::indexes::{Index, drop_old_indexes};
use crate::schema::catalog::{
    VERSION_COMMENT, has_checkpoints, has_hint, has_lanes, has_old_records, has_running_index, saved_version, schema_of,
};
use crate::schema::{Names, literal, regclass};

/// The key of the advisory lock that each step takes: "inbox" in ASCII.
pub(crate) const SETUP_LOCK: i64 = 0x69_6e62_6f78;

#[derive(Debug)]
pub(crate) struct SetupSql {
    pub(crate) steps: Vec<Step>,
    /// Creates the checkpoints table. This step is optional: the store works without the table.
    pub(crate) create_checkpoints: Step,
    /// Creates the index of running messages. This step is optional: the store works without the index.
    pub(crate) index_running: Step,
    /// All steps as a SQL script that can be run with a database client.
    pub(crate) script: String,
}

#[derive(Debug)]
pub(crate) struct Step {
    /// What the step does, as `setup` reports it.
    pub(crate) name: &'static str,
    /// A SQL condition that holds if the step has to run.
    pub(crate) is_needed: String,
    /// A query that does part of the work without locking a table, and returns the number of rows that it handled.
    /// `setup` repeats it until it returns 0.
    pub(crate) chunk: Option<String>,
    /// The statements that complete the step.
    pub(crate) statements: String,
}

impl SetupSql {
    pub(crate) fn new(names: &Names, partitions: u16) -> Self {
        let mut steps = Vec::from_iter(names.schema.as_deref().map(create_schema));
        steps.extend([
            create_records(names, partitions),
            create_pending(names),
            add_hint(names),
            add_lanes(names),
            move_dead_letters(names),
            // This step locks the records table until commit. It comes last, so that the lock is brief even if the user
            // runs the whole script in one transaction.
            add_answers(names),
        ]);
        let mut script = block(&format!(
            "IF ({saved}) > {current} THEN\n\
             RAISE 'the tables of the inbox have a newer schema version than this script';\nEND IF;",
            saved = saved_version(&names.pending),
            current = SchemaVersion::CURRENT,
        ));
        let create_checkpoints = create_checkpoints(names);
        let index_running = index_running(names);
        let additions = [&create_checkpoints, &index_running];
        script.extend(steps.iter().chain(additions).map(Step::for_script));
        Self {
            steps,
            create_checkpoints,
            index_running,
            script,
        }
    }
}

impl Step {
    pub(crate) fn for_script(&self) -> String {
        // The dummy read of `pg_class` refreshes the session's catalog cache, so that it sees objects created while it
        // waited for the lock.
        let block = block(&format!(
            "SET LOCAL lock_timeout = '1min';\nPERFORM pg_advisory_xact_lock({SETUP_LOCK});\n\
             PERFORM FROM pg_class LIMIT 0;\nSET LOCAL lock_timeout = '2s';\n\
             IF {} THEN\n{}\nEND IF;",
            self.is_needed, self.statements
        ));
        format!("\n-- {}\n{block}", self.name)
    }
}

/// Wraps statements in a `DO` block, choosing a dollar-quote tag that doesn't occur in them.
pub(super) fn block(statements: &str) -> String {
    let mut tag = String::from("$inbox");
    while statements.contains(&tag) {
        tag.push('_');
    }
    format!("DO {tag}$ BEGIN\n{statements}\nEND {tag}$;\n")
}

fn save_version(table: &str) -> String {
    format!(
        "COMMENT ON TABLE {table} IS '{VERSION_COMMENT}{}';",
        SchemaVersion::CURRENT
    )
}

fn create_schema(schema: &str) -> Step {
    Step {
        name: "creating the schema",
        is_needed: format!("to_regnamespace({}) IS NULL", literal(schema)),
        chunk: None,
        statements: format!("CREATE SCHEMA IF NOT EXISTS {schema};"),
    }
}

/// Creates the records table and its purge index.
///
/// The column order minimizes padding, and the "C" collation compares group names bytewise.
///
/// The purge index, which finds old records, truncates times to the minute. Many records then share an index key, which
/// PostgreSQL stores only once. The index takes 7 bytes per record instead of 30.
fn create_records(names: &Names, partitions: u16) -> Step {
    let table = &names.table;
    let purge_index = names.index("purge");
    let mut partitioning = String::new();
    if partitions > 1 {
        partitioning += " PARTITION BY HASH (event_id)";
        for number in 0..partitions {
            let _ = write!(
                partitioning,
                ";\nCREATE TABLE {} PARTITION OF {table} FOR VALUES WITH (MODULUS {partitions}, REMAINDER {number})",
                names.other_table(&format!("part_{number}")),
            );
        }
    }
    Step {
        name: "creating the table of records",
        is_needed: format!("{} IS NULL", regclass(table)),
        chunk: None,
        statements: format!(
            "\
CREATE TABLE IF NOT EXISTS {table} (
    event_id uuid NOT NULL,
    processed_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    consumer_group text COLLATE \"C\" NOT NULL,
    fingerprint uuid,
    answer bytea,
    PRIMARY KEY (event_id, consumer_group)
){partitioning};
CREATE INDEX IF NOT EXISTS {purge_index} ON {table}
    (consumer_group, date_trunc('minute', processed_at AT TIME ZONE 'UTC'));"
        ),
    }
}

/// Creates the table of pending messages, and its indexes.
///
/// - The `position` column is the order in which messages were stored.
/// - `is_enqueued` says that the message's record was written together with its row.
/// - The `list` index has a low fill factor. Dequeuing a message updates its row, which adds a second index entry.
///
/// Tables created by earlier releases have slightly different indexes, which only affects performance:
///
/// - `list` has the default fill factor.
/// - `due` also covers waiting and running messages.
fn create_pending(names: &Names) -> Step {
    let pending = &names.pending;
    Step {
        name: "creating the table of pending messages",
        is_needed: format!("{} IS NULL", regclass(pending)),
        chunk: None,
        statements: format!(
            "\
CREATE TABLE IF NOT EXISTS {pending} (
    event_id       uuid NOT NULL,
    consumer_group text COLLATE \"C\" NOT NULL,
    message_id     text NOT NULL DEFAULT '',
    state          text NOT NULL CHECK (state IN ('waiting', 'running', 'dead', 'discarded', 'leased')),
    attempts       bigint NOT NULL,
    error          text NOT NULL DEFAULT '',
    available_at   timestamptz,
    created_at     timestamptz NOT NULL DEFAULT clock_timestamp(),
    published_at   timestamptz,
    subject        text NOT NULL DEFAULT '',
    origin         text NOT NULL DEFAULT '',
    ordering_key   text COLLATE \"C\",
    position       bigint GENERATED BY DEFAULT AS IDENTITY,
    token          bigint NOT NULL,
    headers        text NOT NULL DEFAULT '[]',
    payload        bytea NOT NULL DEFAULT '',
    is_behind      boolean NOT NULL DEFAULT false,
    is_enqueued    boolean NOT NULL DEFAULT false,
    lane           text COLLATE \"C\" NOT NULL DEFAULT '',
    notes          text NOT NULL DEFAULT '',
    PRIMARY KEY (event_id, consumer_group)
);
{due_index}
{list_index}
{due_time_indexes}
{queued_index}
{index_running}
{save_version}",
            due_index = Index::Due.create(names),
            list_index = Index::List.create(names),
            due_time_indexes = due_time_indexes(names),
            queued_index = Index::Queued.create(names),
            // Create this index now, although a later step would add it. In between, `setup` inserts test rows and
            // rolls them back. Building an index after that would update the table's statistics, and the planner would
            // assume that the table stays empty.
            index_running = index_running(names).statements,
            save_version = save_version(pending),
        ),
    }
}

/// Creates the checkpoints table in the same schema as the records table. This needs dynamic SQL, because that schema
/// may not be first on the `search_path`, so only the server knows its name.
fn create_checkpoints(names: &Names) -> Step {
    let definition = format!(
        "\
.{} (
    consumer_group text COLLATE \"C\" NOT NULL,
    name           text COLLATE \"C\" NOT NULL,
    value          text COLLATE \"C\" NOT NULL,
    PRIMARY KEY (consumer_group, name)
)",
        names.bare_sibling("checkpoints")
    );
    Step {
        name: "creating the table of checkpoints",
        is_needed: format!("NOT {}", has_checkpoints(names)),
        chunk: None,
        statements: block(&format!(
            "EXECUTE 'CREATE TABLE IF NOT EXISTS ' || {}::text\n|| {};",
            schema_of(&names.table),
            literal(&definition)
        )),
    }
}

fn due_time_indexes(names: &Names) -> String {
    format!("{}\n{}", Index::Ready.create(names), Index::Expiry.create(names))
}

fn index_running(names: &Names) -> Step {
    Step {
        name: "indexing running messages",
        is_needed: format!("NOT {}", has_running_index(names)),
        chunk: None,
        statements: Index::Running.create(names),
    }
}

/// Migrates the pending table from schema version 2:
///
/// - Adds the `is_behind` flag, for messages that wait behind another with the same ordering key. It starts as false,
///   and consumers set it later as they encounter such messages.
/// - Adds the index of each ordering key's messages.
/// - Shortens long ordering keys, in the same way as `stored_ordering_key`.
fn add_hint(names: &Names) -> Step {
    let pending = &names.pending;
    Step {
        name: "indexing pending messages",
        is_needed: format!("NOT {}", has_hint(names)),
        chunk: None,
        statements: format!(
            "\
ALTER TABLE {pending} ADD COLUMN is_behind boolean NOT NULL DEFAULT false;
{queued_index}
UPDATE {pending}
    SET ordering_key = left(ordering_key, 100) || '#' || encode(sha256(convert_to(ordering_key, 'UTF8')), 'hex')
    WHERE octet_length(ordering_key) > 2000;",
            queued_index = Index::Queued.create(names),
        ),
    }
}

/// Migrates the pending table from schema version 3. It rewrites no row, because the new columns have constant defaults.
fn add_lanes(names: &Names) -> Step {
    let pending = &names.pending;
    Step {
        name: "adding lanes",
        is_needed: format!("NOT {}", has_lanes(names)),
        chunk: None,
        statements: format!(
            "\
ALTER TABLE {pending} ADD COLUMN is_enqueued boolean NOT NULL DEFAULT false,
    ADD COLUMN lane text COLLATE \"C\" NOT NULL DEFAULT '', ADD COLUMN notes text NOT NULL DEFAULT '';
{drop_old_indexes}{due_time_indexes}
{save_version}",
            save_version = save_version(pending),
            drop_old_indexes = block(&drop_old_indexes(names)),
            due_time_indexes = due_time_indexes(names),
        ),
    }
}

/// Migrates the records table from schema version 1 by adding the `answer` column. The column has no default, so the
/// table isn't rewritten.
///
/// Also writes the new schema version into the table's comment. Applications built for version 1 read that comment, and
/// then reject the table.
fn add_answers(names: &Names) -> Step {
    let table = &names.table;
    Step {
        name: "adding the column for answers",
        is_needed: has_old_records(names),
        chunk: None,
        statements: format!(
            "ALTER TABLE {table} ADD COLUMN IF NOT EXISTS answer bytea;\n{}",
            save_version(table)
        ),
    }
}

/// Migrates from schema version 1 by moving dead letters from their own table into the pending table.
///
/// A message must not become retryable if it has already been processed. Its row in the records table tells us:
///
/// | old state | record | result |
/// | --- | --- | --- |
/// | any | missing | Moved. We add a record, so that a redelivery and a retry cannot both run. |
/// | `dead` | not newer than the dead letter | Moved. |
/// | `dead` | newer than the dead letter | Moved, but marked as discarded, because a later delivery was processed. |
/// | `on trial` (last attempt), `putting back` (being retried) | exists | Dropped, because the message was processed. |
///
/// A record can be newer if the original record was deleted, and the message was then delivered again.
fn move_dead_letters(names: &Names) -> Step {
    let Names { table, pending, .. } = names;
    let dead_letters = names.other_table("dead_letters");
    let delete_and_claim = |which: &str| {
        format!(
            "\
WITH letters AS (
    DELETE FROM {dead_letters}{which} RETURNING *
), claimed AS (
    INSERT INTO {table} (event_id, consumer_group) SELECT event_id, consumer_group FROM letters ORDER BY 1, 2
    ON CONFLICT (event_id, consumer_group) DO NOTHING RETURNING event_id, consumer_group
), kept AS (
    SELECT l.*, c.event_id IS NULL AS had_record, c.event_id IS NULL AND NOT EXISTS (
        SELECT FROM {table} r WHERE r.event_id = l.event_id AND r.consumer_group = l.consumer_group
            AND (r.processed_at > l.died_at) IS NOT TRUE) AS is_processed
    FROM letters l LEFT JOIN claimed c USING (event_id, consumer_group)
    WHERE l.state = 'dead' OR c.event_id IS NOT NULL
), renewed AS (
    -- A running purge does not see the new pending messages yet, and would delete their old records.
    INSERT INTO {table} (event_id, consumer_group) SELECT event_id, consumer_group FROM kept WHERE had_record
    ON CONFLICT (event_id, consumer_group) DO UPDATE SET processed_at = clock_timestamp()
)"
        )
    };
    let park = format!(
        "\
INSERT INTO {pending} AS p (event_id, consumer_group, message_id, token, attempts, created_at, published_at,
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
WHERE p.state = 'leased'"
    );
    let some = delete_and_claim(&format!(
        " WHERE ctid = ANY (ARRAY(SELECT ctid FROM {dead_letters} LIMIT 500))"
    ));
    let all = delete_and_claim("");
    Step {
        name: "moving dead letters",
        is_needed: format!("{} IS NOT NULL", regclass(&dead_letters)),
        chunk: Some(format!("{some}, parked AS ({park}) SELECT count(*) FROM letters")),
        statements: format!("LOCK TABLE {dead_letters};\n{all}\n{park};\nDROP TABLE {dead_letters};"),
    }
}
