//! [`SqliteInbox::parse_url`], for URLs such as `sqlite:app.db`.

use std::path::{Path, PathBuf};

use inbox_core::Result;
use inbox_core::store::internal::url::{Parameters, invalid_url};

use crate::store::SqliteInbox;

impl SqliteInbox {
    /// Returns the path in `sqlite:PATH` or `sqlite://PATH`, as [`open`](Self::open) and the CLI read it. Nothing is
    /// percent-decoded. The only parameter is `mode`: `rwc` is the default, and `rw` requires the file to exist.
    ///
    /// # Errors
    ///
    /// Returns [`InvalidInput`](inbox_core::ErrorKind::InvalidInput) for another scheme or parameter, and if a file has
    /// the whole URL as its name, because that file may hold the records.
    pub fn parse_url(url: &str) -> Result<PathBuf> {
        let whole = strip_scheme(url).ok_or_else(|| invalid_url("it must start with `sqlite:`"))?;
        if Path::new(url).exists() {
            return Err(invalid_url(
                "a file has the whole URL as its name, and may hold records; to keep using that file, put `./` before \
                 its name, as in `./sqlite:app.db`, or in `sqlite:./sqlite:app.db` for the CLI",
            ));
        }
        let whole = whole.strip_prefix("//").unwrap_or(whole);
        // A file name can contain `?`. Given `a.db?x`, we open `a.db`, unless only a file named `a.db?x` exists.
        let (path, query) = match whole.split_once('?') {
            Some((path, query)) if Path::new(path).exists() || !Path::new(whole).exists() => (path, query),
            _ => (whole, ""),
        };
        if path.is_empty() {
            return Err(invalid_url("it has no path; use sqlite:PATH"));
        }
        let mut parameters = Parameters::verbatim(query);
        if let Some(mode) = parameters.take(&["mode"])? {
            match &*mode.value {
                "rwc" => {}
                "rw" if Path::new(path).exists() => {}
                "rw" => return Err(mode.invalid("forbids creating the file, which does not exist; check the path")),
                _ => return Err(mode.invalid("must be `rw` or `rwc`, because the store writes to a file")),
            }
        }
        parameters.finish(|_| None, None)?;
        Ok(path.into())
    }
}

/// Returns the path in a `sqlite:` URL, and any other path unchanged.
pub(crate) fn resolve(path: PathBuf) -> Result<PathBuf> {
    match path.to_str() {
        Some(url) if strip_scheme(url).is_some() => SqliteInbox::parse_url(url),
        _ => Ok(path),
    }
}

fn strip_scheme(url: &str) -> Option<&str> {
    let (scheme, rest) = url.trim().split_once(':')?;
    scheme.eq_ignore_ascii_case("sqlite").then_some(rest)
}
