//! Warns when the database path looks like a URL, such as sqlx's `sqlite:app.db`.
//!
//! The store still opens a file with that literal name, because an existing deployment may already have records in it.

use std::path::Path;

use inbox_core::Health;

const PROBLEM: &str = "the path of the database looks like a URL, so `sqlite:` becomes part of the file's name";
const REMEDY: &str =
    "pass the path without `sqlite:`; if the file already has records, move them first, or effects can repeat";

fn is_url(path: &Path) -> bool {
    path.iter().any(|part| part.as_encoded_bytes().starts_with(b"sqlite:"))
}

pub(crate) fn warn_if_url(path: &Path) {
    if is_url(path) {
        tracing::warn!(
            code = "sqlite_path_is_url",
            path = %path.display(),
            help = "Remove `sqlite:` from the configured path. If the file at `path` already has deduplication \
                    records, first stop the service and move them to the intended database, or effects can repeat.",
            "the SQLite path looks like a URL, so `sqlite:` becomes part of the filename; this may be the wrong \
             database"
        );
    }
}

pub(crate) fn check(path: &Path, health: &mut Health) {
    if is_url(path) {
        health.warning(PROBLEM, REMEDY);
    }
}
