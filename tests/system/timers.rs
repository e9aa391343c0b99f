//! Tests `examples/timers.rs`.

use std::process::Command;

use inbox_system_tests::program::example;

#[test]
fn example_ends_by_itself_when_the_idle_cart_is_abandoned() {
    let output = Command::new(example("timers")).output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{output:?}");
    assert!(
        stdout.contains("is abandoned") && stdout.contains("report: "),
        "{stdout}"
    );
}
