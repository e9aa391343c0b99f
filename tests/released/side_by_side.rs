//! A rolling deployment: today's `billing` takes over the stream and the store of the released one.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::process::Stdio;

use inbox_system_tests::program::{Store, assert_right};
use inbox_test_servers::free_port;
use inbox_test_support::Wait;
use tokio::task::JoinSet;

use crate::deployment::Version::{self, Released, Today};
use crate::deployment::{Deployment, Process, succeed};

const WAIT: Wait = Wait::seconds(120).every_millis(100);
const FAULTS: &str = "--follow --batch 3 --delay 30 --fail-every 7 --poison 50";

fn spawn(deployment: &Deployment, version: Version, arguments: &str) -> Process {
    let mut billing = deployment.billing(version, &format!("{FAULTS} {arguments}"));
    Process(billing.stdout(Stdio::null()).spawn().unwrap())
}

/// Returns whether the metrics at this port report an outage of the store.
fn reports_outage(port: u16) -> io::Result<bool> {
    let (mut stream, mut response) = (TcpStream::connect(("127.0.0.1", port))?, String::new());
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
    stream.read_to_string(&mut response)?;
    let mut gauges = response.lines().filter(|line| line.starts_with("inbox_outages"));
    Ok(gauges.any(|gauge| gauge.contains(r#"server="store""#) && !gauge.ends_with(" 0")))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 8)]
async fn both_versions_write_each_invoice_once_despite_failures_and_kills() {
    // At the same time, because they mostly wait for the leases of killed processes.
    let tests: JoinSet<()> = Store::one_of_each().into_iter().map(roll_out).collect();
    tests.join_all().await;
}

/// The stream has 400 events. That at position 50 is an order, whose invoice is missing until an operator retries it.
async fn roll_out(store: Store) {
    let deployment = Deployment::start(store).await;
    let start = |version: Version| spawn(&deployment, version, "");

    let mut processes = vec![start(Released)];
    deployment.wait_for(&mut processes, 360).await;
    // The messages of a killed process are still running when the store is migrated.
    let port = free_port();
    processes[0] = spawn(&deployment, Released, &format!("--metrics 127.0.0.1:{port}"));
    deployment.wait_for(&mut processes, 320).await;
    deployment.migrate(&mut processes);
    // A dequeue fails only if it finds a message, so today's processes must not get the retries first.
    if !processes.is_empty() {
        WAIT.until("the lockout", || reports_outage(port).unwrap_or(false))
            .await;
    }
    processes.extend([start(Today), start(Today)]);
    // The released process may hold any number of deliveries, so only the retries are sure to finish beside it.
    let waiting = || succeed(deployment.inbox(Today, "pending list --waiting --json"));
    WAIT.until("the retries", || waiting().is_empty()).await;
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
    assert_each_invoice_once(&deployment);
}

/// MongoDB has no lockout for dequeues alone. The released version rejects the new schema when it checks the indexes.
#[cfg(feature = "mongodb")]
#[tokio::test(flavor = "multi_thread")]
async fn released_process_stops_by_itself_on_mongodb_and_strands_nothing() {
    let deployment = Deployment::start(Store::MongoDb(inbox_test_servers::MongoDb::start())).await;
    let mut released = vec![spawn(&deployment, Released, "")];
    deployment.wait_for(&mut released, 320).await;
    deployment.migrate(&mut released);
    let mut processes = [(); 2].map(|()| spawn(&deployment, Today, ""));
    let status = WAIT.find(async || released[0].0.try_wait().unwrap()).await;
    assert_eq!(status.code(), Some(1));
    deployment.wait_for(&mut processes, 0).await;
    drop(processes);
    assert_each_invoice_once(&deployment);
}

fn assert_each_invoice_once(deployment: &Deployment) {
    let totals = deployment.billing(Today, "--poison 50").output().unwrap();
    let stdout = String::from_utf8_lossy(&totals.stdout);
    assert!(stdout.contains("invoices                     295\n"), "{totals:?}");
    assert_right(&deployment.billing(Today, "--retry").output().unwrap());
    let stdout = assert_right(&deployment.billing(Today, "--retry --durable replay").output().unwrap());
    assert!(stdout.contains("\n0 processed, "), "{stdout}");
    succeed(deployment.inbox(Today, "check"));
    // On SQL stores, a released process that restarts during the rollout must keep serving. Other stores reject it.
    let restart = deployment.billing(Released, "").output().unwrap();
    let url = deployment.store().url();
    if url.starts_with("redis") || url.starts_with("mongodb") {
        assert_eq!(restart.status.code(), Some(1), "{restart:?}");
    } else {
        assert_right(&restart);
    }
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
