//! A rolling deployment and its rollback: both versions of `billing` use one stream and one store.

use std::process::Stdio;

use inbox_system_tests::program::{Store, assert_right};
use tokio::task::JoinSet;

use crate::deployment::Version::{self, Released, Today};
use crate::deployment::{Deployment, Process, succeed};

fn spawn(deployment: &Deployment, version: Version) -> Process {
    let mut billing = deployment.billing(version, "--follow --batch 3 --delay 30 --fail-every 7 --poison 50");
    Process(billing.stdout(Stdio::null()).spawn().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 8)]
async fn both_versions_write_each_invoice_once_despite_failures_and_kills() {
    // At the same time, because they mostly wait for the leases of killed processes.
    let tests: JoinSet<()> = Store::one_of_each().into_iter().map(roll_out).collect();
    tests.join_all().await;
}

#[cfg(all(feature = "mysql", feature = "postgres"))]
#[tokio::test(flavor = "multi_thread", worker_threads = 8)]
async fn both_versions_write_each_invoice_once_on_tables_that_the_release_has_migrated() {
    let mut tests = JoinSet::new();
    for store in Store::one_of_each() {
        // Only the SQL stores look different after the release has migrated them.
        if !matches!(store, Store::Redis(_)) {
            crate::sql::load_schema_3(&store).await;
            tests.spawn(roll_out(store));
        }
    }
    tests.join_all().await;
}

/// The stream has 400 events. That at position 50 is an order, whose invoice is missing until an operator retries it.
async fn roll_out(store: Store) {
    let deployment = Deployment::start(store).await;
    let start = |version| spawn(&deployment, version);

    let mut processes = vec![start(Released)];
    deployment.wait_for(&mut processes, 360).await;
    processes.extend([start(Released), start(Today)]);
    // Progress decides when a process is killed, so that a slow machine does not use up a message's attempts.
    let replacements = [Today, Today, Today, Released, Released, Released];
    for (remaining, version) in (80..=280).rev().step_by(40).zip(replacements) {
        deployment.wait_for(&mut processes, remaining).await;
        drop(processes.remove(0));
        processes.push(start(version));
    }
    deployment.wait_for(&mut processes, 0).await;
    drop(processes);
    assert_each_invoice_once(&deployment);
}

/// Kills no busy process, because MongoDB keeps its transaction open for a minute.
#[cfg(feature = "mongodb")]
#[tokio::test(flavor = "multi_thread")]
async fn both_versions_write_each_invoice_once_on_mongodb() {
    let deployment = Deployment::start(Store::MongoDb(inbox_test_servers::MongoDb::start())).await;
    let mut processes = vec![spawn(&deployment, Released)];
    for (remaining, version) in [(340, Today), (180, Released)] {
        deployment.wait_for(&mut processes, remaining).await;
        processes.push(spawn(&deployment, version));
        deployment.wait_for(&mut processes, remaining - 80).await;
        processes.remove(0).shut_down();
    }
    deployment.wait_for(&mut processes, 0).await;
    drop(processes);
    assert_each_invoice_once(&deployment);
}

fn assert_each_invoice_once(deployment: &Deployment) {
    let totals = deployment.billing(Today, "--poison 50").output().unwrap();
    let stdout = String::from_utf8_lossy(&totals.stdout);
    assert!(stdout.contains("invoices                     295\n"), "{totals:?}");
    assert_right(&deployment.billing(Released, "--retry").output().unwrap());
    for version in [Released, Today] {
        let mut replay = deployment.billing(version, &format!("--retry --durable replay-{version:?}"));
        let stdout = assert_right(&replay.output().unwrap());
        assert!(stdout.contains("\n0 processed, "), "{stdout}");
        succeed(deployment.inbox(version, "check"));
    }
}

#[tokio::test]
async fn each_version_retries_the_dead_letters_of_the_other_without_a_migration() {
    for (before, after) in [(Released, Today), (Today, Released)] {
        for store in Store::one_of_each() {
            let deployment = Deployment::start(store).await;
            deployment.billing(before, "--poison 50").output().unwrap();
            let dead_letters = succeed(deployment.inbox(after, "pending list --json"));
            assert_eq!(dead_letters.lines().count(), 1);

            succeed(deployment.inbox(after, "pending retry --all --no-wait"));
            assert_right(&deployment.billing(after, "").output().unwrap());
        }
    }
}
