//! Short runs of the fault test, in which each fault has one turn.

use std::process::{Command, Stdio};
use std::sync::Mutex;

/// Starts a run for each command line. They run at the same time, because they mostly wait.
pub(crate) fn assert_no_violation<const N: usize>(runs: [&str; N]) {
    // The servers of two tests would be too much for a small machine.
    static TURN: Mutex<()> = Mutex::new(());
    let _turn = TURN.lock();
    let runs = runs.map(|arguments| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_fault-test"));
        command
            .args(arguments.split(' '))
            .args(["--minutes", "0", "--seed", "1"]);
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    });
    for output in runs.map(|run| run.wait_with_output().unwrap()) {
        let [report, errors] = [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
        assert!(output.status.success(), "{report}{errors}");
    }
}
