//! Writes the log lines of changes, which are the events with the field `change`.

use std::env;
use std::fs::File;
use std::path::Path;

use tracing::span::EnteredSpan;
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::prelude::*;

use crate::failure::{Failure, Result};
use crate::text::echo_path;

/// The path that means standard error.
pub(crate) const STDERR: &str = "-";

/// Who makes the changes.
#[derive(Clone, Copy)]
pub(crate) enum Actor {
    /// The user who runs this program.
    OsUser,
    /// Anyone who can open the web UI. Its shared password identifies nobody.
    WebUi,
}

/// Opens the log. Until the result is dropped, its lines name the actor.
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
