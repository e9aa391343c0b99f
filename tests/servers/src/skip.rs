//! Reports tests that do not apply.

use std::io::Write;

/// Makes `scripts/test` report the current test as skipped. The test should then return.
pub fn skip(reason: &str) {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("test");
    let line = format!("{test}: this test does not apply: {reason}\n");
    // The test program would hide what `eprintln!` prints.
    let _ = std::io::stderr().write_all(line.as_bytes());
}
