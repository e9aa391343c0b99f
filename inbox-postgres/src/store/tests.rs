//! Keeps the statements, as the server gets them, in `tests/statements`. `UPDATE_EXPECT=1` writes these files again.

use std::fmt::{Debug, Write};

use expect_test::expect_file;

use super::{Names, Statements, install_functions};

/// Writes each text under the path of its field. `Debug` finds them, so that no new statement is forgotten.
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

#[test]
fn statements_are_those_of_the_snapshots() {
    let names = Names::new(None, "inbox_events").unwrap();
    let sql = Statements::new(names.clone(), 1);
    compare("claim", &[("claim", &sql.claim)]);
    compare("checkpoints", &[("checkpoints", &sql.checkpoints)]);
    compare(
        "pending",
        &[
            ("messages", &sql.pending),
            ("enqueue", &sql.enqueue),
            ("replace", &sql.replace),
            ("take", &sql.take),
            ("settle", &sql.settle),
            ("bring_forward", &sql.bring_forward),
            ("operators", &sql.operators),
            ("bounds", &sql.bounds),
        ],
    );
    compare(
        "upkeep",
        &[
            ("look_ups", &sql.upkeep),
            ("purge", &sql.purge),
            ("access", &sql.access),
            ("positions", &sql.positions),
            ("setup", &sql.schema),
            ("functions", &install_functions(&names)),
        ],
    );
}
