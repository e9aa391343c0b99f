//! Queries about privileges and row-level security.

use super::lookups::parts;
use crate::schema::catalog::with_hidden_rows;
use crate::schema::{Names, regclass};

#[derive(Debug)]
pub(crate) struct AccessSql {
    /// Returns the tables in which row security can hide rows from this role.
    pub(crate) with_hidden_rows: String,
    /// A condition that holds if this role may delete records.
    pub(crate) may_purge: String,
    /// Returns the roles that can write to the inbox's tables through a blanket grant (PUBLIC or default privileges),
    /// which may be unintended.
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

/// Returns a query for the roles that can write to one of the `tables` through a grant to PUBLIC or through default
/// privileges.
///
/// The query omits:
///
/// - Roles that the current role inherits from, because it may depend on their grants. They are still listed if the
///   current role owns the table: an owner needs no grant, and may inherit from every role.
/// - Roles that no policy allows to write, if row-level security is enabled. Such a role might be able to bypass
///   row-level security, but then we assume that it is trusted.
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

/// Returns a query for the `REVOKE` statement that closes the inbox's tables to `anon` and `authenticated`, or for NULL
/// if they are closed. Supabase runs the requests to its HTTP API as these roles.
///
/// The query ignores:
///
/// - Roles that can log in, because they only share the name.
/// - Explicit grants outside the `public` schema. The API may not expose that schema, and a trigger that enqueues
///   messages for these roles needs such a grant.
/// - Tables with row-level security, unless a policy gives the role every row.
pub(crate) fn revoke_public_access(names: &Names) -> String {
    format!(
        "SELECT 'REVOKE ALL ON ' || string_agg(DISTINCT c.oid::regclass::text, ', ') || ' FROM '
             || string_agg(DISTINCT CASE held.grantee WHEN 0 THEN 'PUBLIC' ELSE held.grantee::regrole::text END, ', ')
         FROM pg_roles api, pg_class c, aclexplode(relacl) AS held
         WHERE api.rolname IN ('anon', 'authenticated') AND NOT api.rolcanlogin
             AND c.oid = ANY (ARRAY({records} UNION {pending} UNION SELECT {checkpoints})::oid[])
             AND has_schema_privilege(api.oid, relnamespace, 'USAGE')
             AND held.privilege_type IN ('SELECT', 'INSERT', 'UPDATE', 'DELETE')
             AND CASE held.grantee WHEN 0 THEN true ELSE pg_has_role(api.oid, held.grantee, 'USAGE') END
             AND (relnamespace::regnamespace::text = 'public' OR EXISTS (
                 SELECT FROM pg_default_acl, aclexplode(defaclacl) AS given
                 WHERE defaclobjtype = 'r' AND defaclnamespace IN (0, relnamespace) AND given.grantee = held.grantee))
             AND (NOT relrowsecurity OR EXISTS (
                 SELECT FROM pg_policy, unnest(polroles) AS role
                 WHERE polrelid = c.oid AND polpermissive
                     AND pg_get_expr(coalesce(polqual, polwithcheck), polrelid) = 'true'
                     AND CASE role WHEN 0 THEN true ELSE pg_has_role(api.oid, role, 'USAGE') END))",
        records = parts(&names.table),
        pending = parts(&names.pending),
        checkpoints = regclass(&names.checkpoints),
    )
}
