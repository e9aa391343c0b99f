//! Tests `examples/payments`.

use std::process::Command;

use inbox_system_tests::program::example;

/// The run without leases kills no consumer, because others would only take over its retries after 30 seconds.
#[test]
fn each_order_is_paid_once() {
    for arguments in [["--kills", "5"].as_slice(), &["--without-leases"]] {
        let mut command = Command::new(example("payments"));
        let output = command.args(["--orders", "50"]).args(arguments).output().unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        println!("{}\n{stdout}", arguments.join(" "));
        assert!(output.status.success(), "{output:?}");
        assert!(stdout.contains("payments booked           50\n"), "{stdout}");
        assert!(stdout.contains("booked more than once      0\n"), "{stdout}");
    }
}
