//! A rolling deployment: both versions of `billing` use one stream and one store.

use std::process::Stdio;

use inbox_system_tests::program::{Store, assert_right};
use tokio::task::JoinSet;

use crate::deployment::Version::{self, Released, Today};
use crate::deployment::{Deployment, Process, succeed};

#[tokio::test(flavor = "multi_thread", worker_threads = 8)]
async fn both_versions_write_each_invoice_once_despite_failures_and_kills() {
    // At the same time, because they mostly wait for the leases of killed processes.
    let tests: JoinSet<()> = Store::one_of_each().into_iter().map(roll_out).collect();
    tests.join_all().await;
}

/// The stream has 400 events. That at position 50 is an order, whose invoice is missing until an operator retries it.
async fn roll_out(store: Store) {
    let deployment = Deployment::start(store).await;
    let start = |version: Version| {
        let mut billing = deployment.billing(version, "--follow --batch 3 --delay 30 --fail-every 7 --poison 50");
        Process(billing.stdout(Stdio::null()).spawn().unwrap())
    };

    let mut processes = vec![start(Released)];
    deployment.wait_for(&mut processes, 360).await;
    // These two set up the store, or migrate it, while the released version uses it.
    processes.extend([start(Today), start(Today)]);
    // Progress decides when a process is killed, so that a slow machine does not use up a message's attempts.
    let replacements = [Released, Today, Today, Released, Today, Released, Released];
    for (remaining, version) in (0..=280).rev().step_by(40).zip(replacements) {
        deployment.wait_for(&mut processes, remaining).await;
        drop(processes.remove(0));
        processes.push(start(version));
    }
    deployment.wait_for(&mut processes, 0).await;
    drop(processes);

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
async fn the_command_uses_released_data() {
    for store in Store::one_of_each() {
        let deployment = Deployment::start(store).await;
        deployment.billing(Released, "--poison 50").output().unwrap();
        let dead_letters = succeed(deployment.inbox(Released, "pending list --json"));
        assert_eq!(dead_letters.lines().count(), 1);

        succeed(deployment.inbox(Today, "pending retry --all --no-wait"));
        assert_right(&deployment.billing(Today, "").output().unwrap());
    }
}
