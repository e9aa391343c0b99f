//! Runs the relay of the Python package nats-outbox.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::setup::{Setup, figures};

pub(crate) fn run(setup: &Setup, relays: u32) -> Duration {
    let packages = Path::new(env!("CARGO_TARGET_TMPDIR")).join("nats-outbox");
    if !packages.join("nats_outbox").exists() {
        let install = ["-m", "pip", "install", "--quiet", "nats-outbox[all]==0.1.0", "--target"];
        assert!(
            Command::new("python3")
                .args(install)
                .arg(&packages)
                .status()
                .unwrap()
                .success()
        );
    }
    let arguments = [
        "-c",
        include_str!("peer.py"),
        &setup.nats_url,
        &setup.postgres_url,
        &relays.to_string(),
    ];
    Duration::from_secs_f64(figures(Command::new("python3").env("PYTHONPATH", packages).args(arguments))[0])
}
