//! Tests `billing` with a broker whose messages have positions.

use std::fs;
use std::time::{Duration, Instant};

use inbox_system_tests::program::{Store, assert_right, capture};
use inbox_test_servers::unique_name;

use super::orders::Orders;
use super::stores::{Database, on_each_store};

/// One story per store, because each run of `billing` takes seconds.
pub(crate) async fn a_restore_loses_nothing_and_a_replay_repeats_nothing(new: fn() -> Orders) {
    on_each_store(|database, runtime| {
        let (orders, subject) = (new(), unique_name());
        let bill = |database: &Database, arguments: &[&str]| {
            orders.bill_into(&database.url, &[&["--shards", database.shards()], arguments].concat())
        };
        let sample = fs::read_to_string(capture()).unwrap();
        let lines: Vec<&str> = sample.lines().collect();
        let (first_half, second_half) = lines.split_at(lines.len() / 2);

        publish(&orders, first_half);
        let first = bill(database, &["--emit", &subject]);
        assert!(first.status.success(), "{first:?}");
        runtime.block_on(database.back_up());
        publish(&orders, second_half);
        let lost = count(&assert_right(&bill(database, &["--emit", &subject])), " processed");
        assert!((1..400).contains(&lost), "{lost}");

        database.restore();
        // JetStream does not record whose acks these were.
        let restored = assert_right(&bill(database, &["--emit", &subject, "--run-in-doubt"]));
        assert_eq!(count(&restored, " processed"), lost, "{restored}");
        assert!(count(&restored, " read again") >= lost, "{restored}");

        // These invoices were sent twice, each time with the current time.
        assert!(count(&restored, " events emitted") > 0, "{restored}");
        let received = orders.emitted(&subject).bill(&Store::sqlite(), &[]);
        assert!(received.stdout.starts_with(b"296 processed, "), "{received:?}");

        // A job's purge counts back from the newest record at its start, and may end with the job.
        database.let_records_expire();
        let deadline = Instant::now() + Duration::from_secs(300);
        while !assert_right(&bill(database, &["--retention", "1ms"])).contains(", 296 invoices without a record") {
            assert!(Instant::now() < deadline, "short jobs do not purge");
        }

        runtime.block_on(orders.lose_offsets());
        let replayed = assert_right(&bill(database, &[]));
        assert_eq!(count(&replayed, " processed"), 0, "{replayed}");
        assert!(count(&replayed, " skipped in a replay") >= 400, "{replayed}");
    })
    .await;
}

/// A backup of Redis always has its checkpoints.
pub(crate) async fn a_restore_without_the_checkpoints_is_noticed_and_a_rewind_repairs_it(new: fn() -> Orders) {
    on_each_store(|database, runtime| {
        if database.kind() == "redis" {
            return;
        }
        let (orders, sample) = (new(), fs::read_to_string(capture()).unwrap());
        let lines: Vec<&str> = sample.lines().collect();
        let (first_half, second_half) = lines.split_at(lines.len() / 2);
        publish(&orders, first_half);
        assert!(orders.bill_into(&database.url, &[]).status.success());
        runtime.block_on(database.back_up());
        publish(&orders, second_half);
        assert_right(&orders.bill_into(&database.url, &[]));

        runtime.block_on(database.restore_without_checkpoints(&"billing".try_into().unwrap()));
        runtime.block_on(orders.lose_offsets());
        let replayed = assert_right(&orders.bill_into(&database.url, &["--run-in-doubt"]));
        assert_eq!(count(&replayed, " skipped in a replay"), 0, "{replayed}");
    })
    .await;
}

fn publish(orders: &Orders, lines: &[&str]) {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, lines.join("\n")).unwrap();
    let output = orders.publish(&["--create", file.path().to_str().unwrap()]);
    assert!(output.status.success(), "{output:?}");
}

/// Returns the number at the start of a line before `what`, or 0.
fn count(output: &str, what: &str) -> u32 {
    let number = |line: &str| line.split_once(what)?.0.parse().ok();
    output.lines().find_map(number).unwrap_or(0)
}
