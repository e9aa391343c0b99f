//! Signals end a process whose threads are blocked.

use std::io::{BufRead, BufReader};
use std::process::{Child, ChildStderr, Command, Stdio};
use std::time::Duration;

use inbox_consumer::{Consumer, Service, handler_fn};
use inbox_core::{BoxError, Message};

use crate::store::{Setup, Tx};

/// Makes a test run the service, with this many seconds for the shutdown.
const LIMIT: &str = "INBOX_TEST_SHUTDOWN_SECONDS";

/// The exit code if the handler has blocked for as long as it wanted.
const NOT_ENDED: i32 = 99;

/// Its runtime has one thread, so nothing else of it runs once the handler has begun.
#[tokio::main(flavor = "current_thread")]
async fn serve(seconds: u64) {
    async fn block(_: &mut Tx, _: &Message) -> Result<(), BoxError> {
        tokio::task::yield_now().await;
        eprintln!("blocking");
        std::thread::sleep(Duration::from_secs(40));
        std::process::exit(NOT_ENDED)
    }
    let setup = Setup::new();
    setup.publish(["one"]);
    let consumer = Consumer::new(setup.broker, setup.inbox).shutdown_timeout(Duration::from_secs(seconds));
    Service::new()
        .consumer(consumer, handler_fn(block))
        .run()
        .await
        .unwrap();
}

/// Runs a test again in a process of its own, and waits until its handler blocks.
fn blocked_process(test: &str, seconds: u64) -> (Child, BufReader<ChildStderr>) {
    if let Ok(seconds) = std::env::var(LIMIT) {
        serve(seconds.parse().unwrap());
        unreachable!("the service has ended");
    }
    let mut process = Command::new(std::env::current_exe().unwrap())
        .args([test, "--nocapture"])
        .env(LIMIT, seconds.to_string())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut log = BufReader::new(process.stderr.take().unwrap());
    assert!((&mut log).lines().any(|line| line.unwrap() == "blocking"));
    (process, log)
}

fn signal(process: &Child, name: &str) {
    let kill = format!("kill -{name} {}", process.id());
    assert!(Command::new("sh").args(["-c", &kill]).status().unwrap().success());
}

#[test]
fn second_signal_ends_a_blocked_process() {
    let (mut process, _log) = blocked_process("second_signal_ends_a_blocked_process", 600);
    // Two of one kind could be merged.
    signal(&process, "INT");
    signal(&process, "TERM");
    let status = process.wait().unwrap();
    assert!(matches!(status.code(), Some(130 | 143)), "{status}");
}

#[test]
fn deadline_ends_a_blocked_process() {
    let (mut process, _log) = blocked_process("deadline_ends_a_blocked_process", 0);
    signal(&process, "TERM");
    assert_eq!(process.wait().unwrap().code(), Some(1));
}
