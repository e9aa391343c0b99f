//! [`Reply`], the handler's response and its stored form.

use std::error::Error as StdError;
use std::fmt;
use std::time::Duration;

use axum::body::HttpBody;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::Response;
use inbox_core::{BoxError, Inbox, Transactions};
use tokio::time::Instant;

use crate::body::{self, ReadOutcome};
use crate::digest::Digest;
use crate::failure::Cause;
use crate::handler::Handler;
use crate::layer::IdempotencyLayer;
use crate::options::is_error;
use crate::request::BufferedRequest;
use crate::shared::TakeCell;
use crate::{problem, response};

/// A handler's response.
pub(crate) struct Reply {
    pub(crate) response: Response,
    /// The serialized response to store in the inbox record. `None` for an error or a redirect that is not stored, so
    /// that a retry runs the handler again.
    pub(crate) answer: Option<Vec<u8>>,
}

impl Reply {
    pub(crate) const fn unstored(response: Response) -> Self {
        Self { response, answer: None }
    }
}

impl<S: Transactions> IdempotencyLayer<S> {
    /// Returns when to stop buffering a streaming response, which may never end. After the deadline, we send the
    /// response without storing it.
    ///
    /// Returns `None` if the body's size is known, or if the `pass_large_bodies` option is off.
    fn deadline(&self, response: &Response) -> Option<Instant> {
        if !self.options.passes_large_bodies || response.body().size_hint().exact().is_some() {
            return None;
        }
        let timeout = match response.headers().get(CONTENT_TYPE) {
            // Don't buffer server-sent events: the client expects each event immediately.
            Some(content_type) if content_type.as_bytes().starts_with(b"text/event-stream") => Duration::ZERO,
            _ => Duration::from_secs(1).min(self.options.time_limit / 10),
        };
        Some(Instant::now() + timeout)
    }

    pub(crate) fn should_store<H>(&self, response: &Response, request: &BufferedRequest<H>) -> bool {
        // A streamed body may have broken off after the prefix that identifies it, which its retry would share.
        let may_be_incomplete = request.is_large && is_error(response.status());
        !may_be_incomplete && self.options.should_store(response)
    }

    /// Buffers and serializes the handler's response if it should be stored.
    ///
    /// `used_tx` says whether the handler has taken the transaction.
    pub(crate) async fn read_reply<H: Handler>(
        &self,
        response: Result<Response, H::Failure>,
        request: &BufferedRequest<H>,
        used_tx: bool,
    ) -> Result<Reply, H::Failure> {
        let (mut response, content) = (response?, request.identity.content);
        // A handler that has taken `Tx` may have written, so its redirect commits like any other success.
        if !used_tx && self.options.is_retryable_redirect(response.status()) {
            response.extensions_mut().insert(problem::Temporary);
        }
        if !self.should_store(&response, request) {
            return Ok(Reply::unstored(response));
        }
        let deadline = self.deadline(&response);
        let (parts, body) = response.into_parts();
        let mut answer = response::encode_head(&parts, content);
        let reserved = request.digest().map_or(0, |_| Digest::STORED_SIZE);
        let limit = Inbox::<S>::MAX_ANSWER_BYTES.saturating_sub(answer.len() + reserved);
        // Take the digest last, because the response's body can still read the request's.
        let with_digest = |mut answer| {
            if let Some(digest) = request.digest() {
                digest.add_to(&mut answer);
            }
            answer
        };
        // Decide whether to send a response that we cannot store, instead of replacing it with a 500. The effects of a
        // handler without `Tx` cannot be rolled back. The request must then count as processed, and we always send the
        // response.
        let must_pass = self.options.passes_large_bodies || !used_tx;
        match body::read(body, limit, deadline).await {
            ReadOutcome::Complete(body) => {
                answer.extend_from_slice(&body);
                return Ok(Reply {
                    response: Response::from_parts(parts, body.into()),
                    answer: Some(with_digest(answer)),
                });
            }
            ReadOutcome::Partial { full_body, .. } | ReadOutcome::Failed { full_body, .. } if must_pass => {
                return Ok(Reply {
                    answer: (!is_error(parts.status)).then(|| with_digest(response::encode_placeholder(content))),
                    response: Response::from_parts(parts, full_body),
                });
            }
            ReadOutcome::Partial { .. } => log_too_large(parts.status),
            ReadOutcome::Failed { error, .. } => log_failed_body(parts.status, &error),
        }
        Ok(Reply::unstored(problem::internal()))
    }
}

/// Carries a failed request's error or error response out through the inbox.
///
/// The inbox rolls back the transaction (or releases the lease) only if our callback returns `Err`. We therefore wrap
/// the failure in this error type, and unwrap it after the rollback.
pub(crate) struct Undone<E> {
    pub(crate) reply: TakeCell<Result<Reply, E>>,
    /// The underlying error, if the handler returned a [`Failure`](crate::Failure).
    pub(crate) cause: Option<Cause>,
}

impl<E: Send + 'static> Undone<E> {
    pub(crate) fn boxed(reply: Result<Reply, E>) -> BoxError {
        let cause = reply.as_ref().ok().and_then(|reply| reply.response.extensions().get());
        Self {
            cause: cause.cloned(),
            reply: TakeCell::new(Some(reply)),
        }
        .into()
    }
}

impl<E> fmt::Debug for Undone<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Undone").field(&self.cause).finish()
    }
}

impl<E> fmt::Display for Undone<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the response is an error")
    }
}

impl<E> StdError for Undone<E> {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.cause.as_ref().map(Cause::error)
    }
}

fn log_too_large(status: StatusCode) {
    tracing::error!(
        code = "http_response_too_large",
        status = status.as_u16(),
        help = "Return a smaller response, or call `IdempotencyLayer::pass_large_bodies` to commit and send \
                large responses without storing them. Retries of those requests then get status 409.",
        "a response is too large to be stored; responding with status 500 instead, and rolling back the \
         request's transaction"
    );
}

fn log_failed_body(status: StatusCode, error: &dyn fmt::Display) {
    tracing::error!(
        code = "http_response_body_failed",
        status = status.as_u16(), %error,
        help = "Fix the cause in `error`.",
        "could not read the handler's response body; responding with status 500 instead, and rolling back the \
         request's transaction"
    );
}
