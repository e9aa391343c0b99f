//! [`Problem`], a page that says what went wrong and what to do.

use axum::body::to_bytes;
use axum::extract::Path;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use inbox_core::{Error, ErrorKind};
use maud::html;

use crate::html::{Page, short};

/// A page that says what went wrong and what to do.
pub(crate) struct Problem {
    pub(crate) status: StatusCode,
    pub(crate) title: String,
    pub(crate) details: String,
    pub(crate) advice: &'static str,
    /// Whether the page auto-refreshes, so that the real content replaces it once the problem is resolved.
    pub(crate) live: bool,
}

impl Problem {
    /// Returns the error page for a change that failed partway, and may therefore be partially applied.
    pub(crate) fn from_change_error(error: Error) -> Self {
        let mut problem = Self::from(error);
        if problem.status == StatusCode::SERVICE_UNAVAILABLE {
            problem.advice = "Some messages may already be changed. Go back and try again: repeating a change is safe.";
        }
        problem.live = false;
        problem
    }

    pub(crate) fn read_only() -> Self {
        Self {
            status: StatusCode::FORBIDDEN,
            title: "This page is read-only".into(),
            details: String::new(),
            advice: "Nothing was changed. Ask somebody who has permission to change messages.",
            live: false,
        }
    }

    pub(crate) fn unknown_group(name: String) -> Self {
        Self {
            status: StatusCode::NOT_FOUND,
            title: "Unknown group".into(),
            details: name,
            advice: "The database has no messages of this group. They may be purged, or the name may be different.",
            live: true,
        }
    }

    /// Returns the 404 page for a group that the `only_group` option excludes.
    pub(crate) fn other_group(name: &str) -> Self {
        Self {
            status: StatusCode::NOT_FOUND,
            title: "This page does not show this group".into(),
            details: name.into(),
            advice: "It is limited to another group, so nothing was read or changed.",
            live: false,
        }
    }
}

/// Converts axum's plain-text rejection of an invalid form or URL into an HTML error page.
pub(crate) async fn explain_rejection(response: Response) -> Response {
    let (status, content_type) = (response.status(), response.headers().get(CONTENT_TYPE));
    if !status.is_client_error()
        || !content_type.is_some_and(|content_type| content_type.as_bytes().starts_with(b"text/plain"))
    {
        return response;
    }
    let text = to_bytes(response.into_body(), usize::MAX).await.unwrap_or_default();
    let (title, advice, details) = if status == StatusCode::PAYLOAD_TOO_LARGE {
        let advice = "Nothing was changed. The limits are 4 MiB for a corrected payload, and 1,000 messages per form.";
        ("The form is too large", advice, String::new())
    } else {
        let advice = "Nothing was changed. Go back, load the page again, and use its links and buttons.";
        (
            "This is not a valid form or address",
            advice,
            String::from_utf8_lossy(&text).into(),
        )
    };
    let problem = Problem {
        status,
        title: title.into(),
        details,
        advice,
        live: false,
    };
    problem.into_response()
}

/// Handles requests for unknown paths.
pub(crate) async fn not_found(Path(page): Path<String>) -> Problem {
    Problem {
        status: StatusCode::NOT_FOUND,
        title: "There is no such page".into(),
        details: page,
        advice: "Check the address, choose a group, or find a message by its id.",
        live: false,
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Self {
        let (title, advice) = match error.kind() {
            ErrorKind::InvalidInput => (
                "This is not a valid id, name or filter",
                "Check the text, and search again, or choose a group.",
            ),
            ErrorKind::Schema => (
                "The inbox's tables are missing or outdated",
                "Check that the web UI uses the consumers' database. If so, start a consumer that creates them, or \
                 run `inbox setup` with --store and --table set to this database.",
            ),
            ErrorKind::Denied => (
                "The database user lacks a privilege",
                "Grant it, or connect the web UI as the consumers' database user.",
            ),
            ErrorKind::Unsupported => (
                "The adapter for this database does not support the web UI",
                "Update the adapter, or use the database's own tools.",
            ),
            ErrorKind::Unavailable | ErrorKind::Busy | ErrorKind::TimedOut => (
                "The database is not responding",
                "Check that the database is running, and that the web UI's server can reach it. No message is lost: \
                 consumers continue when the database is back.",
            ),
            _ => ("The database failed", "Check the database's log."),
        };
        let is_invalid = error.kind() == ErrorKind::InvalidInput;
        if !is_invalid {
            tracing::warn!(
                code = "ui_store_error",
                error = format!("{error:#}"),
                help = "Check `error`, and that the web UI's server can reach the database with the required \
                        privileges.",
                "a web UI request failed because of a database error; if it was a change, it may not have been applied"
            );
        }
        Self {
            status: if is_invalid {
                StatusCode::BAD_REQUEST
            } else {
                StatusCode::SERVICE_UNAVAILABLE
            },
            title: title.into(),
            details: format!("{error:#}"),
            advice,
            live: !is_invalid,
        }
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        // Truncate the details of client errors, because they echo request input, which can be arbitrarily long.
        let details = if self.status.is_client_error() {
            short(&self.details)
        } else {
            self.details
        };
        let content = html! {
            h1.bad { (self.title) }
            p { (self.advice) }
            @if !details.is_empty() { pre { (details) } }
            p { a href="groups" { "All groups" } }
        };
        let mut page = Page::new(self.title, content);
        (page.status, page.live) = (self.status, self.live);
        page.into_response()
    }
}
