//! Reports skipped tests.

use std::fmt;
use std::io::Write;
use std::process::Command;

/// Makes `scripts/test` report the current test as skipped. The test should then return.
pub fn skip(reason: &str) {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("test");
    let line = format!("{test}: this test does not apply: {reason}\n");
    // Write to stderr directly, because the test harness captures the output of `eprintln!`.
    let _ = std::io::stderr().write_all(line.as_bytes());
}

/// Why a fault cannot be injected on this machine or by this user. The test should [`skip`] itself with this reason.
#[derive(Debug)]
pub struct Unavailable(pub(crate) String);

impl fmt::Display for Unavailable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Unavailable {}

/// Runs a command that needs privileges.
pub(crate) fn attempt(command: &mut Command) -> Result<(), Unavailable> {
    let cause = match command.output() {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => format!("{} {}", output.status, String::from_utf8_lossy(&output.stderr)),
        Err(error) => error.to_string(),
    };
    Err(Unavailable(format!(
        "it needs root on Linux ({command:?}: {})",
        cause.trim()
    )))
}
