//! Queries about what the role may see and do.

use super::names::{Names, literal, regclass};

pub(crate) struct AccessSql {
    /// Returns the tables in which row security can hide rows from this role.
    pub(crate) with_hidden_rows: String,
    /// Returns the schema in which the `search_path` would find the table of records, if the role could use it.
    pub(crate) skipped_schema: String,
    pub(crate) may_purge: String,
}

impl AccessSql {
    pub(super) fn new(names: &Names) -> Self {
        let (table, pending) = (regclass(&names.table), regclass(&names.pending));
        Self {
            with_hidden_rows: with_hidden_rows(&format!("{table}, {pending}")),
            skipped_schema: format!(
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
            ),
            may_purge: format!("SELECT has_table_privilege({table}::oid, 'DELETE')::text"),
        }
    }
}

/// Returns a query for those of the `tables` in which row security can hide rows from this role.
///
/// Reads, updates and deletes skip rows in silence. Each needs a permissive policy that allows all rows, and no
/// restrictive one that allows fewer. The role 0 is PUBLIC.
pub(super) fn with_hidden_rows(tables: &str) -> String {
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
