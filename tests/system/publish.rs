//! Tests `examples/publish` with files that are not tidy.

use std::fs;
use std::process::{Command, Output};

use inbox_system_tests::program::{assert_fails, example};
use inbox_test_servers::Nats;

fn publish(server: &Nats, text: &str) -> Output {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, text).unwrap();
    let mut command = Command::new(example("publish"));
    command.args(["--create", "--nats", &server.url()]).arg(file.path());
    command.output().unwrap()
}

fn twenty_deliveries(separator: &str) -> String {
    let delivery = |id| format!(r#"{{"subject":"order.created","headers":{{"Nats-Msg-Id":"{id}"}},"payload":{{}}}}"#);
    (1..=20).map(delivery).collect::<Vec<_>>().join(separator)
}

#[track_caller]
fn assert_prints(output: &Output, expected: &str) {
    assert!(output.status.success(), "{output:?}");
    assert_eq!(String::from_utf8_lossy(&output.stdout), expected);
}

#[test]
fn blank_lines_and_a_byte_order_mark_change_nothing() {
    let output = publish(
        &Nats::start(),
        &format!("\u{feff}{}\r\n\r\n", twenty_deliveries("\r\n \r\n")),
    );
    assert_prints(&output, "20 published, 0 of them were already in the stream\n");
}

#[test]
fn the_lines_before_a_bad_one_are_published() {
    let (server, good) = (Nats::start(), twenty_deliveries("\n"));
    assert_fails(&publish(&server, &format!("{good}\nnonsense")), "line 21");
    assert_prints(
        &publish(&server, &good),
        "20 published, 20 of them were already in the stream\n",
    );
}
