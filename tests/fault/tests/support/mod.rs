//! Short runs of the fault test, in which each fault has one turn.

use std::process::{Command, Stdio};
use std::sync::Mutex;

/// The exit code of a run without the privileges for its faults.
const SKIPPED: i32 = 77;

pub(crate) struct Verdict {
    pub(crate) has_passed: bool,
    pub(crate) report: String,
}

pub(crate) fn assert_no_violation<const N: usize>(runs: [&str; N]) {
    for verdict in verdicts(runs).into_iter().flatten() {
        assert!(verdict.has_passed, "{}", verdict.report);
    }
}

/// Starts a run for each command line. They run at the same time, because they mostly wait. A skipped run has no verdict.
pub(crate) fn verdicts<const N: usize>(runs: [&str; N]) -> [Option<Verdict>; N] {
    // The servers of two tests would be too much for a small machine.
    static TURN: Mutex<()> = Mutex::new(());
    let _turn = TURN.lock();
    let runs = runs.map(|arguments| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_fault-test"));
        command.args(arguments.split(' ')).args(["--seed", "1"]);
        if !arguments.contains("--seconds") {
            command.args(["--minutes", "0"]);
        }
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    });
    let mut reason_to_skip = None;
    let verdicts = runs.map(|run| {
        let output = run.wait_with_output().unwrap();
        let report = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        if output.status.code() == Some(SKIPPED) {
            reason_to_skip = report.lines().last().map(str::to_owned);
            return None;
        }
        let has_passed = output.status.success();
        Some(Verdict { has_passed, report })
    });
    if let Some(reason) = reason_to_skip {
        inbox_test_servers::skip(&reason);
    }
    verdicts
}
