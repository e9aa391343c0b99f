//! Compares the peak memory of consumers that work off backlogs of different sizes. Requires Linux.

use tokio::process::Command;

use crate::consumers;
use crate::setup::Setup;

/// The first argument of the process in which a consumer runs.
pub(crate) const CHILD: &str = "memory-child";

pub(crate) async fn compare(setup: &Setup, nats: &str, postgres: &str) {
    let mut first = None;
    for messages in [100_000, 1_000_000] {
        setup.publish(messages).await;
        let mut child = Command::new(std::env::current_exe().unwrap());
        let output = child
            .args([CHILD, nats, postgres, &messages.to_string()])
            .output()
            .await
            .unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let peak: f64 = String::from_utf8_lossy(&output.stdout).trim().parse().unwrap();
        println!(
            "peak memory, backlog of {messages:<16} {peak:>8} KiB {:>6.2}",
            peak / *first.get_or_insert(peak)
        );
    }
}

pub(crate) async fn child(nats: &str, postgres: &str, messages: u32) {
    let work = Setup::connect(nats, postgres).await.work(messages).await;
    consumers::whole_batches(&work).await;
    work.check_and_clear().await;
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    println!("{}", peak.trim_end_matches("kB"));
}
