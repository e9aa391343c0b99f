//! The command on a store of one's own.

use std::process::Command;

#[test]
fn command_shows_what_the_example_has_processed() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("shop.redb");
    assert!(
        Command::new(env!("CARGO_BIN_EXE_custom-store"))
            .arg(&file)
            .output()
            .unwrap()
            .status
            .success()
    );
    let run = |arguments: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_inbox-redb"));
        let output = command
            .args(arguments.split(' '))
            .env("INBOX_STORE", &file)
            .output()
            .unwrap();
        (
            output.status.code().unwrap(),
            String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
        )
    };
    for (arguments, code, text) in [
        ("stats --json", 0, r#""done":3"#),
        ("show order-2", 0, "billing: processed"),
        ("pause --group billing", 0, "billing: paused"),
        ("check", 0, "paused"),
        ("show order-4", 3, "unknown"),
        ("setup --print-sql", 2, "leave them out"),
    ] {
        let found = run(arguments);
        assert!(found.0 == code && found.1.contains(text), "{arguments}: {found:?}");
    }
}
