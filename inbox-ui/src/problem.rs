//! [`Problem`], a page that says what went wrong and what to do.

use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use inbox_core::{Error, ErrorKind};
use maud::html;

use crate::html::Page;

/// A page that says what went wrong and what to do.
pub(crate) struct Problem {
    pub(crate) status: StatusCode,
    pub(crate) title: String,
    pub(crate) details: String,
    pub(crate) advice: &'static str,
    /// Whether the script replaces the page when the problem is over.
    pub(crate) live: bool,
}

impl Problem {
    /// Describes an error that interrupted a change.
    pub(crate) fn of_change(error: Error) -> Self {
        let mut problem = Self::from(error);
        if problem.status == StatusCode::SERVICE_UNAVAILABLE {
            problem.advice = "Some messages may already be changed. Go back and try again: repeating a change is safe.";
        }
        problem.live = false;
        problem
    }
}

/// Answers requests for pages that do not exist.
pub(crate) async fn no_page(Path(page): Path<String>) -> Problem {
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
                "Run `inbox setup`, or start a consumer that creates them. Also check that this page uses the database of the consumers.",
            ),
            ErrorKind::Denied => (
                "The database user lacks a privilege",
                "Grant it, or connect this page with the user of the consumers.",
            ),
            ErrorKind::Unsupported => (
                "This store does not support the page",
                "Update the store, or use the command-line tools of its database.",
            ),
            ErrorKind::Unavailable | ErrorKind::Busy | ErrorKind::TimedOut => (
                "The store does not answer",
                "Check that the database is running, and that this page's server can reach it. No message is lost: \
                 consumers continue when the database is back.",
            ),
            _ => ("The store failed", "Look at the log of the database."),
        };
        let is_invalid = error.kind() == ErrorKind::InvalidInput;
        if !is_invalid {
            tracing::warn!(
                error = format!("{error:#}"),
                "the page for operators cannot read the store"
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
        let content = html! {
            h1.bad { (self.title) }
            p { (self.advice) }
            pre { (self.details) }
            p { a href="groups" { "All groups" } }
        };
        let mut page = Page::new(self.title, content);
        (page.status, page.live) = (self.status, self.live);
        page.into_response()
    }
}
