//! System catalog queries that several modules share.

use inbox_core::SchemaVersion;

use super::{Names, literal, regclass};

/// The prefix of the table comment that stores the schema version. Unlike a row in a version table, a comment can be
/// read without additional privileges.
pub(crate) const VERSION_COMMENT: &str = "inbox-pattern schema ";

/// The server's start time in microseconds, which distinguishes a server from its replacement after a restart or
/// failover.
pub(crate) const SERVER_START: &str = "(extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint";

pub(crate) const ROW_SECURITY_REMEDY: &str =
    "give this role a policy with USING (true), or disable row security on the table";

/// Returns a query for the schema version, which is NULL if the inbox is not set up.
///
/// The table comment is only used to detect newer versions. Known versions are recognized by their table structure,
/// because a dump can omit comments, and because release 0.2.0 left the comment at 3 when it migrated a table.
pub(crate) fn schema_version(names: &Names) -> String {
    format!(
        "SELECT CASE WHEN {saved} > {current} THEN {saved}
                     WHEN {dead_letters} IS NOT NULL OR {has_old_records} THEN 1
                     WHEN {table} IS NULL OR {pending} IS NULL THEN NULL
                     WHEN {has_lanes} THEN {current} WHEN {has_hint} THEN 3 ELSE 2 END::bigint",
        saved = saved_version(&names.pending),
        current = SchemaVersion::CURRENT,
        dead_letters = regclass(&names.other_table("dead_letters")),
        has_old_records = has_old_records(names),
        table = regclass(&names.table),
        pending = regclass(&names.pending),
        has_lanes = has_lanes(names),
        has_hint = has_hint(names),
    )
}

pub(crate) fn saved_version(table: &str) -> String {
    let table = regclass(table);
    // `obj_description` is an SQL function, whose query the server would plan on every call.
    let is_comment = format!("objoid = {table} AND classoid = 'pg_class'::regclass AND objsubid = 0");
    let comment = format!("(SELECT description FROM pg_description WHERE {is_comment})");
    format!("substring({comment} FROM '^{VERSION_COMMENT}([0-9]{{1,9}})')::bigint")
}

/// Returns a condition that holds if the records table was created by schema version 1, and is not migrated yet.
/// Despite its number, that version wrote either 1 or 2 into the table's comment.
pub(crate) fn has_old_records(names: &Names) -> String {
    format!("{} <= 2", saved_version(&names.table))
}

/// Returns a condition that holds if the pending table has the `is_behind` column, which schema version 2 lacks.
pub(crate) fn has_hint(names: &Names) -> String {
    has_column(names, "is_behind")
}

/// Returns a condition that holds if the pending table has the `lane` column, which schema version 3 lacks.
pub(crate) fn has_lanes(names: &Names) -> String {
    has_column(names, "lane")
}

fn has_column(names: &Names, column: &str) -> String {
    let pending = regclass(&names.pending);
    format!("EXISTS (SELECT FROM pg_attribute WHERE attrelid = {pending} AND attname = '{column}')")
}

/// Returns a condition that holds if the checkpoints table exists in the same schema as the records table. A
/// checkpoints table elsewhere on the `search_path` belongs to another inbox.
pub(crate) fn has_checkpoints(names: &Names) -> String {
    format!(
        "({} = {}) IS TRUE",
        schema_of(&names.checkpoints),
        schema_of(&names.table)
    )
}

pub(crate) fn schema_of(table: &str) -> String {
    format!(
        "(SELECT relnamespace::regnamespace FROM pg_class WHERE oid = {})",
        regclass(table)
    )
}

pub(crate) fn has_running_index(names: &Names) -> String {
    any_running_index(names, "indisvalid")
}

/// Returns a condition that holds if the index of running messages doesn't exist at all, so that `setup` can add it. An
/// invalid index counts as existing, because `CREATE INDEX IF NOT EXISTS` would not replace it.
pub(crate) fn lacks_running_index(names: &Names) -> String {
    format!("NOT {}", any_running_index(names, "true"))
}

fn any_running_index(names: &Names, condition: &str) -> String {
    format!(
        "EXISTS (SELECT FROM pg_index JOIN pg_class ON pg_class.oid = indexrelid
                 WHERE indrelid = {} AND {condition} AND relname = {})",
        regclass(&names.pending),
        literal(&format!("{}_running", names.base))
    )
}

/// Returns a query for the `tables` in which row-level security can hide rows from this role.
///
/// `SELECT`, `UPDATE` and `DELETE` silently skip hidden rows. Each of these commands needs a permissive policy that
/// allows all rows, and no restrictive policy that allows fewer. Role OID 0 is PUBLIC.
pub(crate) fn with_hidden_rows(tables: &str) -> String {
    format!(
        "SELECT DISTINCT relation::text
         FROM unnest(ARRAY[{tables}]) AS relation, unnest(ARRAY['r', 'w', 'd']) AS command
         WHERE row_security_active(relation::oid) AND (
             SELECT bool_or(polpermissive AND allows_all) AND bool_and(polpermissive OR allows_all)
             FROM pg_policy, LATERAL (SELECT pg_get_expr(polqual, polrelid) = 'true' AS allows_all) AS policy
             WHERE polrelid = relation AND polcmd::text IN ('*', command) AND polqual IS NOT NULL AND EXISTS (
                 SELECT FROM unnest(polroles) AS role
                 WHERE CASE role WHEN 0 THEN true ELSE pg_has_role(role, 'USAGE') END)) IS NOT TRUE
         ORDER BY 1"
    )
}

/// Returns an expression for the timeline, a string that changes whenever commits may have been lost. Every role can
/// read its components:
///
/// | Component | Changes after |
/// | --- | --- |
/// | server start time | a restart, a failover, or a file-level restore |
/// | WAL position at the end of the last recovery | a backend crash, which leaves the start time unchanged |
/// | database OID | replacing the database with a copy of the same name |
/// | file nodes of both tables | restoring a dump, which drops or truncates the tables |
///
/// The WAL position is omitted on Amazon Aurora, which rejects that query.
pub(crate) fn timeline(table_id: &str, records_id: &str) -> String {
    format!(
        "concat_ws(' ', {SERVER_START}, CASE WHEN to_regproc('aurora_version') IS NULL THEN pg_last_wal_replay_lsn() END,
             (SELECT oid FROM pg_database WHERE datname = current_database()),
             pg_relation_filenode({table_id}), pg_relation_filenode({records_id}))"
    )
}

/// Returns a query for a schema that has the records table, but that the `search_path` skips because the role lacks
/// USAGE on it.
pub(crate) fn skipped_schema(names: &Names) -> String {
    format!(
        "SELECT name FROM (
                     SELECT n.oid::regnamespace::text AS name, has_schema_privilege(n.oid, 'USAGE') AS is_usable
                     FROM unnest(string_to_array(current_setting('search_path'), ','))
                         WITH ORDINALITY AS path (entry, number)
                     JOIN pg_namespace n ON n.nspname = replace(btrim(entry, ' \"'), '$user', current_user)
                     WHERE has_schema_privilege(n.oid, 'USAGE')
                         OR EXISTS (SELECT FROM pg_class WHERE relnamespace = n.oid AND relname = {base})
                     ORDER BY number LIMIT 1) AS first
                 WHERE NOT is_usable",
        base = literal(&names.base),
    )
}
