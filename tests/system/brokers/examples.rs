//! Tests `publish` and `billing` with a broker.

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::process::Output;

use inbox::for_consumers::CheckpointTable;
use inbox::sqlite::SqliteInbox;
use inbox::{ConsumerGroup, InboxStore};
use inbox_system_tests::program::{Store, assert_fails, assert_right, untidy_capture};
use inbox_test_servers::unique_name;
use tokio::runtime::Handle;

use super::orders::Orders;
use super::stores::{Database, on_each_store};

#[track_caller]
fn assert_prints(output: &Output, expected: &str) {
    let is_printed = String::from_utf8_lossy(&output.stdout).contains(expected);
    assert!(output.status.success() && is_printed, "{expected:?}: {output:?}");
}

pub(crate) async fn sample_gives_the_right_invoices(new: fn() -> Orders) {
    let (orders, store) = (new().with_sample().await, Store::sqlite());
    let first = assert_right(&orders.bill(&store, &["--workers", "2", "--batch", "20"]));
    assert!(first.starts_with("400 processed, "), "{first}");
    let second = assert_right(&orders.bill(&store, &[]));
    assert!(second.starts_with("0 processed, 0 duplicates"), "{second}");
    // The ids are the same as in the file.
    assert_prints(
        &store.billing(&[]).output().unwrap(),
        "duplicates skipped           554",
    );
}

pub(crate) async fn failed_events_are_retried(new: fn() -> Orders) {
    let (orders, store, subject) = (new().with_sample().await, Store::sqlite(), unique_name());
    let first = orders.bill(&store, &["--poison", "2", "--fail-every", "50", "--emit", &subject]);
    assert_prints(&first, "399 processed, ");
    // The event of the dead letter was rolled back with its invoice.
    assert_prints(&first, " 1 dead letters\n295 events emitted");
    let second = assert_right(&orders.bill(&store, &["--retry", "--emit", &subject]));
    assert!(second.contains("\n1 events emitted"), "{second}");
}

/// With the three brokers, these are all twelve pairs.
pub(crate) async fn each_store_gets_the_right_totals_and_emits_each_invoice_once(new: fn() -> Orders) {
    on_each_store(|database, runtime| bill_and_emit(&runtime.block_on(new().with_sample()), database, runtime)).await;
}

fn bill_and_emit(orders: &Orders, database: &Database, runtime: &Handle) {
    let (subject, shards) = (unique_name(), database.shards());
    if database.kind().starts_with("postgres") {
        let crashed = orders.bill_into(&database.url, &["--emit", &subject, "--crash-at", "150"]);
        assert!(crashed.status.signal().is_some(), "{crashed:?}");
    }
    assert_right(&orders.bill_into(&database.url, &["--emit", &subject, "--shards", shards]));
    let store = Store::sqlite();
    let received = orders.emitted(&subject).bill(&store, &[]);
    assert_prints(&received, "296 processed, ");
    let records = 296 + runtime.block_on(count_records_without_message(&store));
    assert_prints(&received, &format!(", {records} records"));
}

async fn count_records_without_message(sqlite: &Store) -> usize {
    let store = SqliteInbox::open(sqlite.url().trim_start_matches("sqlite:"))
        .await
        .unwrap();
    let group = ConsumerGroup::new("billing").unwrap();
    let table = CheckpointTable::read(store.checkpoints().unwrap(), &group).await;
    let table = table.unwrap();
    let has_seal = !table.checkpoints().unwrap().is_empty();
    table.notes().unwrap().canaries.len() + usize::from(has_seal)
}

#[allow(clippy::unused_async, reason = "all tests are called in the same way")]
pub(crate) async fn untidy_files_and_missing_streams_are_handled(new: fn() -> Orders) {
    let (orders, store) = (new(), Store::sqlite());
    assert_fails(&orders.bill(&store, &[]), "publish");
    assert_fails(&orders.publish(&[]), "--create");

    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, untidy_capture() + "nonsense").unwrap();
    assert_fails(
        &orders.publish(&["--create", file.path().to_str().unwrap()]),
        "line 1109: ",
    );
    assert_right(&orders.bill(&store, &[]));
}
