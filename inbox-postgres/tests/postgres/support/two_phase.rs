//! The guide's recipe that forces two-phase commit on Citus.

/// Returns the SQL of the guide's Citus page, for the inbox in `schema` and the application's `role`.
pub(crate) fn recipe(schema: &str, role: &str) -> String {
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/src/stores/citus.md")).unwrap();
    let (_, rest) = page.split_once("```sql\n").unwrap();
    let (sql, _) = rest.split_once("```").unwrap();
    sql.replace("public.", &format!("{schema}."))
        .replace("TO app;", &format!("TO {role};"))
}

/// Returns the recipe without the one statement that plain PostgreSQL lacks.
pub(crate) fn recipe_without_citus(schema: &str, role: &str) -> String {
    let recipe = recipe(schema, role);
    let lines: Vec<&str> = recipe.lines().filter(|line| !line.contains("citus_")).collect();
    lines.join("\n")
}
