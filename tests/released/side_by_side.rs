//! A rolling deployment: today's `billing` takes over the stream and the store of the released one.

use std::process::Stdio;
use std::time::Duration;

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
    // The messages of a killed process are still running when the store is migrated.
    processes[0] = start(Released);
    deployment.wait_for(&mut processes, 320).await;
    deployment.migrate(&mut processes);
    processes.extend([start(Today), start(Today)]);
    // The released process notices its lockout at its next poll, and may then hold any number of deliveries.
    tokio::time::sleep(Duration::from_secs(3)).await;
    deployment.wait_for(&mut processes, 400).await;
    processes[0] = start(Today);
    // Progress decides when a process is killed, so that a slow machine does not use up a message's attempts.
    for remaining in (0..=240).rev().step_by(40) {
        deployment.wait_for(&mut processes, remaining).await;
        drop(processes.remove(0));
        processes.push(start(Today));
    }
    deployment.wait_for(&mut processes, 0).await;
    drop(processes);

    let totals = deployment.billing(Today, "--poison 50").output().unwrap();
    let stdout = String::from_utf8_lossy(&totals.stdout);
    assert!(stdout.contains("invoices                     295\n"), "{totals:?}");
    assert_right(&deployment.billing(Today, "--retry").output().unwrap());
    let stdout = assert_right(&deployment.billing(Today, "--retry --durable replay").output().unwrap());
    assert!(stdout.contains("\n0 processed, "), "{stdout}");
    succeed(deployment.inbox(Today, "check"));
    let rollback = deployment.billing(Released, "").output().unwrap();
    assert!(!rollback.status.success(), "{rollback:?}");
}

#[tokio::test]
async fn the_command_uses_released_data() {
    for store in Store::one_of_each() {
        let deployment = Deployment::start(store).await;
        deployment.billing(Released, "--poison 50").output().unwrap();
        let dead_letters = succeed(deployment.inbox(Released, "pending list --json"));
        assert_eq!(dead_letters.lines().count(), 1);

        succeed(deployment.inbox(Today, "setup"));
        succeed(deployment.inbox(Today, "pending retry --all --no-wait"));
        assert_right(&deployment.billing(Today, "").output().unwrap());
    }
}
