//! SQL that asks the server's catalogs about the tables, for more than one part of the store.

use inbox_core::SchemaVersion;

use super::{Names, literal, regclass};

/// The comment on a table, before the version. Unlike a row in another table, reading it needs no further privilege.
pub(crate) const VERSION_COMMENT: &str = "inbox-pattern schema ";

/// Distinguishes a server from the one that replaced it.
pub(crate) const SERVER_START: &str = "(extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint";

pub(crate) const ROW_SECURITY_REMEDY: &str =
    "give this role a policy with USING (true), or disable row security on the table";

/// Returns a query for the schema version, which is NULL if the inbox is not set up.
///
/// The comment only tells of newer versions. Known ones are recognized by their tables, because a dump can omit
/// comments.
pub(crate) fn schema_version(names: &Names) -> String {
    format!(
        "SELECT CASE WHEN {saved} > {current} THEN {saved}
                     WHEN {dead_letters} IS NOT NULL OR {has_old_records} THEN 1
                     WHEN {table} IS NULL OR {pending} IS NULL THEN NULL
                     WHEN {has_hint} THEN {current} ELSE 2 END::bigint",
        saved = saved_version(&names.pending),
        current = SchemaVersion::CURRENT,
        dead_letters = regclass(&names.other_table("dead_letters")),
        has_old_records = has_old_records(names),
        table = regclass(&names.table),
        pending = regclass(&names.pending),
        has_hint = has_hint(names),
    )
}

pub(crate) fn saved_version(table: &str) -> String {
    let table = regclass(table);
    format!("substring(obj_description({table}, 'pg_class') FROM '^{VERSION_COMMENT}([0-9]{{1,9}})')::bigint")
}

/// Version 1 wrote a 1 or a 2 on the table of records if it had created that table.
pub(crate) fn has_old_records(names: &Names) -> String {
    format!("{} <= 2", saved_version(&names.table))
}

pub(crate) fn has_hint(names: &Names) -> String {
    let pending = regclass(&names.pending);
    format!("EXISTS (SELECT FROM pg_attribute WHERE attrelid = {pending} AND attname = 'is_behind')")
}

/// Returns the condition that the table of checkpoints is in the schema of the records. One that the `search_path`
/// finds in another schema belongs to another inbox.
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

/// Returns a condition that is true if there is not even an invalid one, which `setup` would leave in place.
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

/// Returns a query for those of the `tables` in which row security can hide rows from this role.
///
/// Reads, updates and deletes skip rows in silence. Each needs a permissive policy that allows all rows, and no
/// restrictive one that allows fewer. The role 0 is PUBLIC.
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

/// Returns an expression that changes whenever commits can have been lost. Every role may read its parts:
///
/// | part | changes with |
/// | --- | --- |
/// | the server's start | a restart, a failover, a restore of the files |
/// | the end of the last recovery | the crash of one server process, after which the start stays the same |
/// | the id of the database | a copy of the database that gets its name |
/// | the files of both tables | a restore from a dump, which drops or truncates them |
///
/// Amazon Aurora rejects questions about the log.
pub(crate) fn timeline(table_id: &str, records_id: &str) -> String {
    format!(
        "concat_ws(' ', {SERVER_START}, CASE WHEN to_regproc('aurora_version') IS NULL THEN pg_last_wal_replay_lsn() END,
             (SELECT oid FROM pg_database WHERE datname = current_database()),
             pg_relation_filenode({table_id}), pg_relation_filenode({records_id}))"
    )
}

/// Returns a query for the schema in which the `search_path` would find the records, if the role could use it.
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
