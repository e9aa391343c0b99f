//! One log file for all processes. It explains a violation, but the check does not rely on it.

use std::fs::File;
use std::io;
use std::path::Path;

use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

pub(crate) fn open(path: &Path) -> io::Result<File> {
    File::options().create(true).append(true).open(path)
}

pub(crate) fn read(path: &Path) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&std::fs::read(path)?).into_owned())
}

/// Appends this process's logs, including those of the library.
pub(crate) fn attach(path: &Path) -> io::Result<()> {
    let targets = Targets::new().with_targets(["fault_test", "inbox", "librdkafka"].map(|name| (name, Level::INFO)));
    let lines = tracing_subscriber::fmt::layer()
        .with_ansi(false)
        .with_writer(open(path)?);
    tracing_subscriber::registry().with(targets).with(lines).init();
    Ok(())
}

/// Returns the lines that contain `subject`, and the faults just before, between and just after them.
pub(crate) fn history<'a>(journal: &'a str, subject: &str) -> Vec<&'a str> {
    let is_about = |line: &&str| line.contains(subject);
    let lines: Vec<&str> = journal
        .lines()
        .filter(|line| {
            is_about(line)
                || [
                    "fault_test::faults",
                    "fault_test::losses",
                    "fault_test::mongodb",
                    "fault_test::split",
                ]
                .iter()
                .any(|module| line.contains(module))
        })
        .collect();
    let first = lines.iter().position(is_about).unwrap_or(0);
    let last = lines.iter().rposition(is_about).unwrap_or(0);
    lines.into_iter().take(last + 2).skip(first.saturating_sub(1)).collect()
}

/// Returns whether an operator would find an error whose runbook begins with a rewind.
pub(crate) fn asks_for_rewind(journal: &str) -> bool {
    let errors = ["the durable consumer is beyond", "the stream's sequence has gone back"];
    errors.iter().any(|error| journal.contains(error))
}

/// Shows whether a run has given the checkpoints anything to do.
pub(crate) fn checkpoint_reports(journal: &str) -> String {
    let [lost, unchecked, replays] = ["has lost commits", "cannot read up to", "replays finished messages"]
        .map(|text| journal.matches(text).count());
    format!("the consumers reported {lost} losses, {unchecked} gaps that they could not read, and {replays} replays")
}
