//! Checks the triggers that force two-phase commit on Citus, and builds the SQL that installs them.
//!
//! Citus skips two-phase commit if a transaction writes only one worker, and does not count the inbox's local tables.
//! The worker then commits the effect before the coordinator commits the record. The triggers run a `DELETE` on an
//! empty helper table that is in Citus's metadata, which makes the coordinator a second participant.

use inbox_core::{Health, Result};

use super::probe::probe;
use crate::connection::columns;
use crate::driver::{Pool, Row};
use crate::schema::{Names, literal, regclass, sibling};
use crate::transaction::PostgresTx;

/// The name of both triggers, and the suffix of the helper table and its function.
const NAME: &str = "two_phase";

columns! { broken_row { SCHEMA, TABLE, HAS_TRIGGER, HAS_HELPER, WRITERS } }

/// Call this only if Citus is installed, and before `tx` writes anything.
pub(super) async fn check_triggers<P: Pool>(names: &Names, tx: &mut PostgresTx<P>, health: &mut Health) -> Result<()> {
    let mut rows = probe(tx, "the two-phase triggers", &broken_tables(names)).await?;
    let Some(first) = rows.first_mut() else {
        return Ok(());
    };
    let schema: String = first.take(broken_row::SCHEMA)?;
    let helper = format!("{schema}.{}", names.bare_sibling(NAME));
    let mut statements = create_helper(&helper, first)?;
    let mut tables = Vec::new();
    for mut row in rows {
        let table: String = row.take(broken_row::TABLE)?;
        if row.take(broken_row::HAS_TRIGGER)? {
            statements.push(format!("DROP TRIGGER {NAME} ON {table};"));
        }
        statements.push(format!(
            "CREATE TRIGGER {NAME} BEFORE INSERT OR UPDATE OR DELETE ON {table} EXECUTE FUNCTION {helper}();"
        ));
        tables.push(table);
    }
    health.warning(
        format!(
            "Citus has distributed tables, but the {NAME} trigger is missing, disabled or incomplete on {}: an effect \
             can commit without its message's record, and then repeats",
            tables.join(" and ")
        ),
        format!(
            "run this on the coordinator as an administrator: {}",
            statements.join(" ")
        ),
    );
    Ok(())
}

/// Returns the statements that must precede the triggers. Without the grant, the triggers would make every claim fail.
fn create_helper(helper: &str, row: &mut Row) -> Result<Vec<String>> {
    let mut statements = Vec::new();
    if !row.take::<bool>(broken_row::HAS_HELPER)? {
        // Without a primary key, a publication for all tables would make PostgreSQL reject the triggers' DELETE.
        statements.push(format!("CREATE TABLE IF NOT EXISTS {helper} (unused int PRIMARY KEY);"));
        statements.push(format!(
            "SELECT citus_add_local_table_to_metadata({});",
            literal(helper)
        ));
    }
    if let Some(writers) = row.take::<Option<String>>(broken_row::WRITERS)? {
        statements.push(format!("GRANT DELETE ON {helper} TO {writers};"));
    }
    // A dollar-quoted body would break on a name that contains the delimiter.
    let body = literal(&format!("BEGIN DELETE FROM {helper}; RETURN NULL; END"));
    statements.push(format!(
        "CREATE OR REPLACE FUNCTION {helper}() RETURNS trigger LANGUAGE plpgsql AS {body};"
    ));
    Ok(statements)
}

/// Returns a query with a [`broken_row`] for each inbox table that lacks a working trigger. It has no rows unless a
/// table is distributed.
///
/// A trigger works if it is enabled, fires for each INSERT, UPDATE and DELETE statement (`tgtype`), and its function
/// has the name of a table in Citus's metadata. Several inboxes can therefore share a helper table.
fn broken_tables(names: &Names) -> String {
    let tables = format!("ARRAY[{}, {}]::oid[]", regclass(&names.table), regclass(&names.pending));
    format!(
        "SELECT c.relnamespace::regnamespace::text, format('%s.%I', c.relnamespace::regnamespace, c.relname),
             (t.oid IS NOT NULL)::text, ({has_helper})::text, ({writers})
         FROM pg_class c
         LEFT JOIN pg_trigger t ON tgrelid = c.oid AND tgname = '{NAME}'
         LEFT JOIN pg_proc f ON f.oid = tgfoid
         WHERE c.oid = ANY ({tables})
             AND EXISTS (SELECT FROM pg_catalog.pg_dist_partition WHERE colocationid <> 0)
             AND (tgenabled IN ('O', 'A') AND tgtype & 29 = 28 AND {function_has_table}) IS NOT TRUE
         ORDER BY 2",
        has_helper = is_in_metadata("c.relnamespace", &literal(&sibling(&names.base, NAME))),
        function_has_table = is_in_metadata("f.pronamespace", "f.proname"),
        writers = writers(&tables),
    )
}

fn is_in_metadata(schema_id: &str, name: &str) -> String {
    format!(
        "EXISTS (SELECT FROM pg_catalog.pg_dist_partition JOIN pg_class helper ON helper.oid = logicalrelid
                 WHERE helper.relnamespace = {schema_id} AND helper.relname = {name})"
    )
}

/// Returns a query for the quoted, comma-separated roles that can write one of the `tables`, including their owners.
/// The current role is not enough: an operator may run the check, and producers may enqueue with roles of their own.
fn writers(tables: &str) -> String {
    format!(
        "SELECT string_agg(DISTINCT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END, ', ')
         FROM (SELECT coalesce(relacl, acldefault('r', relowner)) FROM pg_class WHERE oid = ANY ({tables})
               UNION ALL SELECT attacl FROM pg_attribute WHERE attrelid = ANY ({tables})) AS lists (acl),
             aclexplode(acl)
         WHERE privilege_type IN ('INSERT', 'UPDATE', 'DELETE')"
    )
}
