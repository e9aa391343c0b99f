//! Snapshot test of the rendered SQL in `tests/statements`. Run it with `UPDATE_EXPECT=1` to regenerate the snapshots.

use std::fmt::{Debug, Write};

use expect_test::expect_file;

use super::PostgresInbox;
use crate::schema::catalog::{schema_version, skipped_schema};

/// Renders every string in `statements`, labeled with its field path. The strings are extracted from the `Debug`
/// output, so new statements are included automatically.
fn render(name: &str, statements: &dyn Debug) -> String {
    const INDENT: usize = 4;
    let mut rendered = String::new();
    let mut path = Vec::new();
    for line in format!("{name}: {statements:#?}").lines() {
        let content = line.trim_start();
        let (label, text) = content.split_at(content.find('"').unwrap_or(content.len()));
        path.truncate((line.len() - content.len()) / INDENT);
        path.push(label.split_once(':').map(|(field, _)| field));
        if !text.is_empty() {
            let text: String = serde_json::from_str(text.trim_end_matches(',')).unwrap();
            let fields: Vec<&str> = path.iter().flatten().copied().collect();
            writeln!(rendered, "-- {}\n{text}\n", fields.join(".")).unwrap();
        }
    }
    rendered
}

fn compare(concern: &str, parts: &[(&str, &dyn Debug)]) {
    let rendered: String = parts.iter().map(|(name, part)| render(name, part)).collect();
    expect_file![format!("{}/tests/statements/{concern}.sql", env!("CARGO_MANIFEST_DIR"))].assert_eq(&rendered);
}

#[tokio::test]
async fn statements_are_those_of_the_snapshots() {
    let pool = sqlx::PgPool::connect_lazy("postgres://localhost/unused").unwrap();
    let PostgresInbox { db, parts, .. } = PostgresInbox::builder(pool).sql_functions(true).build().unwrap();
    compare("claim", &[("claim", &parts.records.sql)]);
    compare("checkpoints", &[("checkpoints", &parts.checkpoints.sql)]);
    compare("pending", &[("pending", &parts.pending.sql)]);
    compare(
        "upkeep",
        &[
            ("lookups", &parts.upkeep.lookups),
            ("purge", &parts.upkeep.purge),
            ("access.skipped_schema", &skipped_schema(&db.names)),
            ("access", &parts.upkeep.access),
            ("positions", &parts.upkeep.positions),
            ("setup.version", &schema_version(&db.names)),
            ("setup", &parts.upkeep.setup),
            ("functions", &parts.upkeep.functions),
        ],
    );
}
