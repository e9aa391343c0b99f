//! Tests `examples/billing` with a file of deliveries.

use std::fs;
use std::process::Stdio;

use inbox_system_tests::program::{Store, assert_fails, assert_right, capture, untidy_capture};

#[test]
fn sample_creates_296_invoices_and_a_second_run_finds_only_duplicates() {
    for arguments in [&[][..], &["--batch", "100"]] {
        for store in Store::one_of_each() {
            let first = assert_right(&store.billing(arguments).output().unwrap());
            assert!(first.contains("deliveries                   554\n"), "{first}");
            assert!(first.contains("duplicates skipped           154\n"), "{first}");
            assert!(first.contains("new invoices                 296\n"), "{first}");
            let second = assert_right(&store.billing(arguments).output().unwrap());
            assert!(second.contains("duplicates skipped           554\n"), "{second}");
            assert!(second.contains("new invoices                   0\n"), "{second}");
        }
    }
}

#[cfg(unix)]
#[test]
fn next_run_continues_after_crashes() {
    use std::os::unix::process::ExitStatusExt;
    const SIGKILL: i32 = 9;

    for store in Store::one_of_each() {
        for delivery in (1..554).step_by(60) {
            let crashed = store.billing(&["--crash-at", &delivery.to_string()]).output().unwrap();
            assert_eq!(crashed.status.signal(), Some(SIGKILL), "{delivery}: {crashed:?}");
        }
        assert_right(&store.billing(&[]).output().unwrap());
    }
}

#[test]
fn two_processes_share_the_work() {
    for store in Store::one_of_each() {
        let start = || {
            let mut command = store.billing(&["--batch", "20"]);
            command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
        };
        for process in [start(), start()] {
            let output = process.wait_with_output().unwrap();
            assert!(output.status.success(), "{output:?}");
        }
        let after = assert_right(&store.billing(&[]).output().unwrap());
        assert!(after.contains("new invoices                   0\n"), "{after}");
    }
}

#[test]
fn each_group_processes_every_event() {
    let store = Store::sqlite();
    assert_right(&store.billing(&[]).output().unwrap());
    let audit = store
        .billing(&["--group", "audit", "--input", "-"])
        .stdin(fs::File::open(capture()).unwrap())
        .output();
    let audit = String::from_utf8(audit.unwrap().stdout).unwrap();
    assert!(audit.contains("check: 592 invoices for 592 distinct events"), "{audit}");
}

#[test]
fn invalid_line_is_reported_and_the_lines_before_it_are_processed() {
    let good = r#"{"subject":"order.created","headers":{"Nats-Msg-Id":"a"},"payload":{"order_id":"o","customer_id":"c","amount_cents":5,"currency":"EUR"}}"#;
    for (bad, expected) in [
        ("not json".into(), "not a delivery"),
        (good.replace("Nats-Msg-Id", "Other"), "no Nats-Msg-Id"),
        (good.replace(r#":"a"}"#, r#":""}"#), "missing message id"),
    ] {
        let (store, folder) = (Store::sqlite(), tempfile::tempdir().unwrap());
        let file = folder.path().join("deliveries.ndjson");
        let run = |lines: String| {
            fs::write(&file, lines).unwrap();
            store.billing(&["--input", file.to_str().unwrap()]).output().unwrap()
        };
        let output = run(format!("{good}\n{bad}\n{good}\n"));
        assert_fails(&output, "line 2: ");
        assert_fails(&output, expected);
        let after = String::from_utf8(run(format!("{good}\n")).stdout).unwrap();
        assert!(after.contains("duplicates skipped             1\n"), "{after}");
    }
}

#[test]
fn invalid_arguments_are_reported() {
    let store = Store::sqlite();
    assert_fails(
        &store.billing(&["--input", "/no/such/file"]).output().unwrap(),
        "/no/such/file",
    );
    assert_fails(&store.billing(&["--group", ""]).output().unwrap(), "consumer group");
    for (url, expected) in [
        ("oracle:scott", "sqlite:PATH"),
        ("sqlite:/no/such/folder/x.db", "/no/such/folder/x.db"),
    ] {
        let mut command = std::process::Command::new(inbox_system_tests::program::example("billing"));
        assert_fails(&command.args(["--store", url]).output().unwrap(), expected);
    }
}

#[test]
fn blank_lines_and_a_byte_order_mark_change_nothing() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, untidy_capture()).unwrap();
    let run = |arguments: &[&str]| assert_right(&Store::sqlite().billing(arguments).output().unwrap());
    assert_eq!(run(&["--input", file.path().to_str().unwrap()]), run(&[]));
}
