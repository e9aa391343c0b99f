//! The audit log (`--log`), which gets one line for each tracing event that has a `change` field.

use std::env;
use std::fs::File;
use std::path::Path;

use tracing::span::EnteredSpan;
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::prelude::*;

use crate::failure::{Failure, Result};
use crate::text::echo_path;

/// The `--log` value that selects standard error.
pub(crate) const STDERR: &str = "-";

/// Who the audit log attributes changes to.
#[derive(Clone, Copy)]
pub(crate) enum Actor {
    /// The operating system user who runs the CLI.
    OsUser,
    /// Anyone with access to the web UI. All its users share one password, so we cannot tell them apart.
    WebUi,
}

/// Installs a global tracing subscriber that writes the audit log to `path`. Log lines include `actor` until the
/// returned span guard is dropped.
pub(crate) fn open(path: &Path, actor: Actor) -> Result<EnteredSpan> {
    let writer = if path == Path::new(STDERR) {
        BoxMakeWriter::new(std::io::stderr)
    } else {
        let file = File::options().create(true).append(true).open(path);
        let unusable = |error| Failure::usage(format!("could not open the log {}: {error}", echo_path(path)));
        BoxMakeWriter::new(file.map_err(unusable)?)
    };
    let is_change = filter_fn(|entry| {
        entry.target().starts_with("inbox") && (entry.is_span() || entry.fields().field("change").is_some())
    });
    let lines = tracing_subscriber::fmt::layer()
        .with_ansi(false)
        .with_target(false)
        .log_internal_errors(true);
    tracing_subscriber::registry()
        .with(is_change)
        .with(lines.with_writer(writer))
        .init();
    let span = match actor {
        Actor::OsUser => tracing::info_span!("inbox", user = os_user()),
        Actor::WebUi => tracing::info_span!("inbox", via = "web UI"),
    };
    Ok(span.entered())
}

fn os_user() -> Option<String> {
    ["SUDO_USER", "USER", "USERNAME"]
        .into_iter()
        .find_map(|name| env::var(name).ok())
}
