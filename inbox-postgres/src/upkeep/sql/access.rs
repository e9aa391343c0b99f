//! Queries about what the role may see and do.

use super::names::{Names, literal, regclass};

#[derive(Debug)]
pub(crate) struct AccessSql {
    /// Returns the schema in which the `search_path` would find the table of records, if the role could use it.
    pub(crate) skipped_schema: String,
    /// Returns the tables in which row security can hide rows from this role.
    pub(crate) with_hidden_rows: String,
    /// A condition.
    pub(crate) may_purge: String,
    /// Returns the roles that can write to a table, although nobody may have meant them to.
    pub(crate) unintended_writers: String,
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
            may_purge: format!("has_table_privilege({table}::oid, 'DELETE')"),
            unintended_writers: unintended_writers(&format!("{table}, {pending}, {}", regclass(&names.checkpoints))),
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

/// Returns a query for PUBLIC and the roles that get each new table, if they can write to one of the `tables`.
///
/// It leaves out the role through which this one has its own access. An owner needs none, but can be a member of all. Row
/// security keeps a role out unless a policy lets it write. One that may bypass that is trusted on purpose.
fn unintended_writers(tables: &str) -> String {
    format!(
        "SELECT DISTINCT CASE held.grantee WHEN 0 THEN 'PUBLIC' ELSE held.grantee::regrole::text END
         FROM pg_class c, aclexplode(relacl) AS held
         WHERE c.oid = ANY (ARRAY[{tables}]::oid[]) AND held.privilege_type IN ('INSERT', 'UPDATE', 'DELETE')
             AND CASE held.grantee WHEN 0 THEN true WHEN relowner THEN false
                 ELSE (pg_has_role(relowner, 'USAGE') OR NOT pg_has_role(held.grantee, 'USAGE')) AND EXISTS (
                     SELECT FROM pg_default_acl, aclexplode(defaclacl) AS given
                     WHERE defaclobjtype = 'r' AND defaclnamespace IN (0, relnamespace)
                         AND given.grantee = held.grantee AND given.privilege_type = held.privilege_type) END
             AND (NOT relrowsecurity OR EXISTS (
                 SELECT FROM pg_policy, unnest(polroles) AS role
                 WHERE polrelid = c.oid AND polpermissive AND polcmd <> 'r' AND CASE WHEN role = 0 THEN true
                     WHEN held.grantee <> 0 THEN pg_has_role(held.grantee, role, 'USAGE') END))
         ORDER BY 1"
    )
}
