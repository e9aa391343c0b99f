//! Tests that servers stop when the test process exits, and that simulated power cuts and clock changes take effect.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use inbox_test_servers::{Clock, Disk, Postgres, Redis, skip};
use inbox_test_support::Wait;

const WAIT: Wait = Wait::seconds(60).every_millis(20);

fn listens(port: u16) -> bool {
    TcpStream::connect(("127.0.0.1", port)).is_ok()
}

/// The child process of `server_stops_after_its_test_process_is_killed`, which starts a server and waits to be killed.
/// Does nothing in a normal test run.
#[test]
fn child() {
    let Ok(file) = std::env::var("INBOX_TEST_CHILD") else {
        return;
    };
    let mut server = Postgres::start();
    // If we may mount a disk, test its cleanup too: the folder can only be removed once the disk is unmounted.
    let _disk = Disk::under(&mut server);
    let text = format!("{}\n{}", server.port(), server.socket_folder().display());
    std::fs::write(&file, text).unwrap();
    std::thread::sleep(Duration::from_secs(60));
}

#[test]
fn server_stops_after_its_test_process_is_killed() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("server");
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "child"])
        .env("INBOX_TEST_CHILD", &file)
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let read = || std::fs::read_to_string(&file).unwrap_or_default();
    WAIT.block_until("the start", || read().contains('\n'));
    let text = read();
    let (port, server_folder) = text.split_once('\n').unwrap();
    let port: u16 = port.parse().unwrap();
    assert!(listens(port));
    child.kill().unwrap();
    child.wait().unwrap();
    WAIT.block_until("the end", || !Path::new(server_folder).exists() && !listens(port));
}

#[test]
fn power_cut_loses_only_what_was_not_synced() {
    let mut server = Redis::start(&Redis::DURABLE);
    let disk = match Disk::under(&mut server) {
        Ok(disk) => disk,
        Err(reason) => return skip(&reason.to_string()),
    };
    assert_eq!(server.run("SET synced 1"), "OK");
    assert_eq!(server.run("CONFIG SET appendfsync no"), "OK");
    assert_eq!(server.run("SET written 1"), "OK");
    disk.cut_power_of(&mut server);
    assert_eq!(server.run("KEYS *"), "synced");
}

#[test]
fn clock_of_a_running_server_moves_in_both_directions() {
    const DAY: i64 = 24 * 60 * 60;
    let mut server = Redis::start(&[]);
    let clock = match Clock::of(&mut server) {
        Ok(clock) => clock,
        Err(reason) => return skip(&reason.to_string()),
    };
    let now = || server.run("TIME").lines().next().unwrap().parse::<i64>().unwrap();
    let start = now();
    for days in [8, -1, 0] {
        clock.set_ahead(days * DAY);
        assert_eq!((now() - start).div_euclid(DAY), days);
    }
}
