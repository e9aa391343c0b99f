//! The responses of the layer itself, with problem details (RFC 9457).

use std::time::Duration;

use axum::body::Body;
use axum::http::header::{CONTENT_TYPE, RETRY_AFTER};
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, StatusCode};
use axum::response::Response;
use inbox_core::{Error, ErrorKind, InFlight};
use serde_json::json;

use crate::uri::path;

/// `name` is the name of a row in the table on the crate's page. `detail` tells the client what to do.
fn problem(status: StatusCode, name: &str, title: &str, detail: &str) -> Response {
    // This URI is an identifier. Clients may compare it, so it must not change.
    let kind = format!("https://docs.rs/inbox-http/latest/inbox_http/#{name}");
    let text = json!({ "type": kind, "title": title, "status": status.as_u16(), "detail": detail });
    let mut response = Response::new(Body::from(text.to_string()));
    *response.status_mut() = status;
    let json = HeaderValue::from_static("application/problem+json");
    response.headers_mut().insert(CONTENT_TYPE, json);
    response
}

fn retry_after(mut response: Response, delay: Option<Duration>) -> Response {
    let delay = delay.unwrap_or_default();
    let seconds = delay.as_secs() + u64::from(delay.subsec_nanos() > 0);
    let headers = response.headers_mut();
    headers.insert(RETRY_AFTER, HeaderValue::from(seconds.max(1)));
    response
}

/// `header` is `None` if the application finds the key itself.
pub(crate) fn missing_key(header: Option<&HeaderName>) -> Response {
    let key = match header {
        Some(name) if name == "idempotency-key" => "a unique key, such as a UUID in the header Idempotency-Key",
        Some(name) => &format!("a unique key, such as a UUID in the header {name}"),
        None => "the unique id that this server expects, such as the id of an event",
    };
    let detail = &format!("Add {key}. If you repeat the request, send the same one.");
    let title = "The request has no idempotency key";
    problem(StatusCode::BAD_REQUEST, "missing-key", title, detail)
}

pub(crate) fn invalid_key() -> Response {
    problem(
        StatusCode::BAD_REQUEST,
        "invalid-key",
        "The idempotency key is invalid",
        "Send the header with the key once, with a text in double quotes that is not blank.",
    )
}

pub(crate) fn unknown_caller() -> Response {
    tracing::error!(
        "refused a request, because the function that you passed to `IdempotencyLayer::caller` returned `None`; the \
         layer that authenticates must run first, so add it after the IdempotencyLayer; if you allow anonymous callers, \
         return Some(\"anonymous\") for them"
    );
    problem(
        StatusCode::UNAUTHORIZED,
        "unknown-caller",
        "The server does not know who sent the request",
        "Log in, and repeat the request.",
    )
}

pub(crate) fn unreadable_body() -> Response {
    problem(
        StatusCode::BAD_REQUEST,
        "unreadable-body",
        "The request's body could not be read",
        "Send the request again.",
    )
}

pub(crate) fn request_too_large(limit: usize) -> Response {
    problem(
        StatusCode::PAYLOAD_TOO_LARGE,
        "too-large",
        "The request's body is too large",
        &format!("Send at most {limit} bytes."),
    )
}

pub(crate) fn in_progress(in_flight: InFlight) -> Response {
    let response = problem(
        StatusCode::CONFLICT,
        "in-progress",
        "The first request with this idempotency key is still running",
        "Repeat the request later, to get the response of the first one.",
    );
    retry_after(response, in_flight.retry_after)
}

pub(crate) fn response_not_stored() -> Response {
    problem(
        StatusCode::CONFLICT,
        "no-response",
        "The request was already processed, but its response is not available",
        "Do not repeat the request. Look up its result in another way.",
    )
}

/// The response of the extractor [`Tx`](crate::Tx) if there is no transaction.
pub(crate) fn no_transaction(request: &Parts) -> Response {
    let (method, path) = (&request.method, path(&request.extensions, &request.uri));
    tracing::error!(
        %method,
        path,
        "a handler uses `Tx`, but the request has no open transaction; add an IdempotencyLayer of the same store to this \
         route, and use `Tx` only for POST and PATCH, or PUT and DELETE, only once per handler, and \
         not under a lease"
    );
    internal()
}

pub(crate) fn body_was_read(request: &Parts) -> Response {
    let (method, path) = (&request.method, path(&request.extensions, &request.uri));
    tracing::error!(
        %method,
        path,
        "a handler uses `Tx`, but another layer has already read the body; call `IdempotencyLayer::method` with this method"
    );
    internal()
}

pub(crate) fn two_layers() -> Response {
    tracing::error!(
        "a request passed two IdempotencyLayers, which would wait for each other; remove one from this route"
    );
    internal()
}

pub(crate) fn internal() -> Response {
    problem(
        StatusCode::INTERNAL_SERVER_ERROR,
        "failed",
        "The request failed because of an error in the server",
        "You can repeat the request, with the same idempotency key.",
    )
}

/// Converts an error of the inbox.
pub(crate) fn from_error(error: &Error) -> Response {
    if error.kind() == ErrorKind::PayloadMismatch {
        return problem(
            StatusCode::UNPROCESSABLE_ENTITY,
            "key-reused",
            "The idempotency key was already used for a different request",
            "This request was not processed, but the first one with this key was. To get its response, send it again \
             unchanged. Do not repeat it with a new key, because it would be processed twice. Only a new request \
             needs a new key.",
        );
    }
    if error.is_retryable() {
        tracing::warn!(error = error.details(), "a request must be repeated");
        let response = problem(
            StatusCode::SERVICE_UNAVAILABLE,
            "unavailable",
            "The server cannot process the request now",
            "Repeat the request later, with the same idempotency key.",
        );
        return retry_after(response, None);
    }
    tracing::error!(error = error.details(), "a request failed");
    internal()
}
