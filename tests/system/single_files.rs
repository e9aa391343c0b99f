//! Tests the examples that are single files and need no server, and the size of `service`.

use std::path::Path;
use std::process::Command;

use inbox_system_tests::program::example;

fn run(name: &str, folder: &Path) -> String {
    let output = Command::new(example(name)).current_dir(folder).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn first_prints_what_the_guide_says() {
    let folder = tempfile::tempdir().unwrap();
    let (first, second) = (run("first", folder.path()), run("first", folder.path()));
    let shown = format!("$ cargo run\n{first}$ cargo run\n{second}```");
    assert!(
        include_str!("../../docs/src/getting-started.md").contains(&shown),
        "{shown}"
    );
}

#[test]
fn batches_sets_only_the_bad_payment_aside() {
    let folder = tempfile::tempdir().unwrap();
    assert_eq!(run("batches", folder.path()), "processed: 1000, dead letters: 1\n");
}

#[test]
fn outbox_publishes_only_what_is_committed() {
    let printed = run("outbox", tempfile::tempdir().unwrap().path());
    assert!(printed.starts_with("order-18 is rolled back"), "{printed}");
    assert!(printed.ends_with("\nevents published: 1\n"), "{printed}");
}

/// Blank lines count. The wiring is the table of routes, and all of `main` after it has connected to the servers.
#[test]
fn service_fits_on_one_page() {
    let lines = |code: &str| {
        code.trim()
            .lines()
            .filter(|line| !line.trim().starts_with("//"))
            .count()
    };
    let (program, _tests) = include_str!("../../examples/service.rs")
        .split_once("#[cfg(test)]")
        .unwrap();
    let routes = &program[program.find("fn routes(").unwrap()..program.find("#[tokio::main]").unwrap()];
    let wiring = lines(routes) + lines(&program[program.find("// The wiring.").unwrap()..]);
    assert!(lines(program) <= 120, "{} lines", lines(program));
    assert!(wiring <= 20, "{wiring} lines of wiring");
}
