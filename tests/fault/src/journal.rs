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

/// Counts the events with a log code. A `*` at the end of `search` matches any suffix.
///
/// Searches begin with `code=`, so that `docs/tests/warnings.rs` checks them for typos.
fn count(journal: &str, search: &str) -> usize {
    let field = format!("{}\"", search.replace('=', "=\""));
    journal.matches(field.trim_end_matches("*\"")).count()
}

/// Returns whether an operator would find an error whose runbook begins with a rewind.
pub(crate) fn asks_for_rewind(journal: &str) -> bool {
    let errors = ["code=jetstream_consumer_past_end", "code=jetstream_sequence_went_back"];
    errors.iter().any(|error| count(journal, error) > 0)
}

/// Shows whether a run has given the checkpoints anything to do.
pub(crate) fn checkpoint_reports(journal: &str) -> String {
    let [lost, unchecked, replays] =
        ["code=commits_lost*", "code=possible_loss_*", "code=replay_skipped"].map(|search| count(journal, search));
    format!("the consumers reported {lost} losses, {unchecked} gaps that they could not read, and {replays} replays")
}
