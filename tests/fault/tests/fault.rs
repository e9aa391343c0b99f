//! Runs each fault once on each single server.

use std::process::{Command, Stdio};

#[test]
fn each_effect_is_committed_once_and_in_order_on_all_single_stores() {
    // At the same time, because the runs mostly wait.
    let runs = ["sqlite", "postgres", "mysql", "redis"].map(|store| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_fault-test"));
        command.args(["--store", store, "--minutes", "0", "--seed", "1"]);
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    });
    for output in runs.map(|run| run.wait_with_output().unwrap()) {
        let [report, errors] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
        assert!(output.status.success(), "{report}{errors}");
    }
}
