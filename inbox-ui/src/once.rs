//! Applies a form once, however often the browser submits it.
//!
//! If the operator clicks again while a form is being submitted, the browser abandons the first request and sends a
//! second. The second request would repeat the change, or find its messages changed and report that nothing happened.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};

use axum::body::to_bytes;
use axum::extract::{Request, State};
use axum::http::header::LOCATION;
use axum::http::{HeaderValue, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use maud::Markup;
use sha2::{Digest, Sha256};
use tracing::Instrument;
use uuid::Uuid;

use crate::html::hidden;
use crate::patience::flatten_join;
use crate::problem::Problem;
use crate::repair::MAX_FORM_BYTES;

const FIELD: &str = "once";
const MAX_SUBMISSIONS: usize = 100;

/// Where a form redirected to after its change, or `None` if no request has made the change. Locked during a request.
type Outcome = Arc<tokio::sync::Mutex<Option<HeaderValue>>>;

/// The latest submissions, each under a hash of its URL and fields.
#[derive(Default)]
pub(crate) struct Submissions(Mutex<VecDeque<([u8; 32], Outcome)>>);

impl Submissions {
    fn outcome(&self, key: [u8; 32]) -> Outcome {
        let mut submissions = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, outcome)) = submissions.iter().find(|(known, _)| *known == key) {
            return Arc::clone(outcome);
        }
        let outcome = Outcome::default();
        submissions.truncate(MAX_SUBMISSIONS - 1);
        submissions.push_front((key, Arc::clone(&outcome)));
        outcome
    }
}

/// Renders a random field, which tells a repeated submission from the same change on a newly loaded page. Every form
/// that changes something needs this field.
pub(crate) fn token() -> Markup {
    hidden(&[(FIELD, &Uuid::new_v4().simple().to_string())])
}

/// Redirects a repeated submission to the result of the first one. Requests without a [`token`] come from scripts, and
/// always run.
pub(crate) async fn apply(State(submissions): State<Arc<Submissions>>, request: Request, next: Next) -> Response {
    if request.method() != Method::POST {
        return next.run(request).await;
    }
    let (parts, body) = request.into_parts();
    let Ok(form) = to_bytes(body, MAX_FORM_BYTES).await else {
        return (StatusCode::PAYLOAD_TOO_LARGE, "the form is too large").into_response();
    };
    let has_token = form_urlencoded::parse(&form).any(|(name, _)| name == FIELD);
    let key = Sha256::new()
        .chain_update(format!("{} ", parts.uri))
        .chain_update(&form);
    let request = Request::from_parts(parts, form.into());
    if !has_token {
        return next.run(request).await;
    }
    let outcome = submissions.outcome(key.finalize().into());
    let task = async move {
        let mut outcome = outcome.lock().await;
        if let Some(location) = outcome.clone() {
            return Ok((StatusCode::SEE_OTHER, [(LOCATION, location)]).into_response());
        }
        let response = next.run(request).await;
        *outcome = response.headers().get(LOCATION).cloned();
        Ok(response)
    };
    // Spawn a task, so that the first request still records its outcome after the browser has abandoned it.
    flatten_join(tokio::spawn(task.in_current_span()).await)
        .unwrap_or_else(|error| Problem::from_change_error(error).into_response())
}
