//! Reads the URI of a request.

use axum::extract::OriginalUri;
use axum::http::{Extensions, Uri};

/// Returns the whole path of a request. Nested routers remove the beginning of the path from the URI.
pub(crate) fn path<'r>(extensions: &'r Extensions, uri: &'r Uri) -> &'r str {
    let original = extensions.get::<OriginalUri>();
    original.map_or(uri, |original| &original.0).path()
}
