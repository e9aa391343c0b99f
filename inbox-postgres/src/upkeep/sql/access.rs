//! Queries about what the role may see and do.

use crate::schema::catalog::with_hidden_rows;
use crate::schema::{Names, regclass};

#[derive(Debug)]
pub(crate) struct AccessSql {
    /// Returns the tables in which row security can hide rows from this role.
    pub(crate) with_hidden_rows: String,
    /// A condition.
    pub(crate) may_purge: String,
    /// Returns the roles that can write to a table, although nobody may have meant them to.
    pub(crate) unintended_writers: String,
}

impl AccessSql {
    pub(crate) fn new(names: &Names) -> Self {
        let table = regclass(&names.table);
        let pending = regclass(&names.pending);
        Self {
            with_hidden_rows: with_hidden_rows(&format!("{table}, {pending}")),
            may_purge: format!("has_table_privilege({table}::oid, 'DELETE')"),
            unintended_writers: unintended_writers(&format!("{table}, {pending}, {}", regclass(&names.checkpoints))),
        }
    }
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
