//! Reads the URI of a request.

use axum::extract::OriginalUri;
use axum::http::{Extensions, Uri};

/// Returns the request's full path, including any prefix that a nested axum router has stripped from the URI.
pub(crate) fn path<'r>(extensions: &'r Extensions, uri: &'r Uri) -> &'r str {
    let original = extensions.get::<OriginalUri>();
    original.map_or(uri, |original| &original.0).path()
}
