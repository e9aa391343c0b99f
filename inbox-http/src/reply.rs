//! [`Reply`], the handler's response and its stored form.

use std::error::Error as StdError;
use std::fmt;
use std::time::Duration;

use axum::body::HttpBody;
use axum::http::header::CONTENT_TYPE;
use axum::response::Response;
use inbox_core::{BoxError, Fingerprint, Inbox, Transactions};
use tokio::time::Instant;

use crate::body::{self, ReadOutcome};
use crate::failure::Cause;
use crate::layer::IdempotencyLayer;
use crate::options::is_error;
use crate::shared::TakeCell;
use crate::{problem, response};

/// A handler's response.
pub(crate) struct Reply {
    pub(crate) response: Response,
    /// What to store in the record. `None` for an error after which the handler runs again.
    pub(crate) answer: Option<Vec<u8>>,
}

impl Reply {
    const fn unstored(response: Response) -> Self {
        Self { response, answer: None }
    }

    pub(crate) fn is_error(&self) -> bool {
        is_error(self.response.status())
    }
}

impl<S: Transactions> IdempotencyLayer<S> {
    /// Returns until when to wait for the end of a response that may be endless.
    fn deadline(&self, response: &Response) -> Option<Instant> {
        if !self.options.passes_large_bodies || response.body().size_hint().exact().is_some() {
            return None;
        }
        let timeout = match response.headers().get(CONTENT_TYPE) {
            // The client wants each event at once.
            Some(content_type) if content_type.as_bytes().starts_with(b"text/event-stream") => Duration::ZERO,
            _ => Duration::from_secs(1).min(self.options.time_limit / 10),
        };
        Some(Instant::now() + timeout)
    }

    /// Reads the handler's response if it must be stored. `content` is the fingerprint of the request's content.
    pub(crate) async fn read_reply<E>(&self, response: Result<Response, E>, content: Fingerprint) -> Result<Reply, E> {
        let response = response?;
        if !self.options.should_store(&response) {
            return Ok(Reply::unstored(response));
        }
        let deadline = self.deadline(&response);
        let (parts, body) = response.into_parts();
        let mut answer = response::encode_head(&parts, content);
        let limit = Inbox::<S>::MAX_ANSWER_BYTES.saturating_sub(answer.len());
        // The effects under a lease cannot be undone, so the request must count as processed.
        let must_pass = self.options.passes_large_bodies || self.options.lease.is_some();
        let problem = match body::read(body, limit, deadline).await {
            ReadOutcome::Complete(body) => {
                answer.extend_from_slice(&body);
                return Ok(Reply {
                    response: Response::from_parts(parts, body.into()),
                    answer: Some(answer),
                });
            }
            ReadOutcome::Partial { full_body, .. } | ReadOutcome::Failed { full_body, .. } if must_pass => {
                return Ok(Reply {
                    answer: (!is_error(parts.status)).then(|| response::encode_placeholder(content)),
                    response: Response::from_parts(parts, full_body),
                });
            }
            ReadOutcome::Partial { .. } => {
                "it is too large to be stored; return a smaller one, or call `pass_large_bodies`".into()
            }
            ReadOutcome::Failed { error, .. } => format!("its body failed: {error}"),
        };
        tracing::error!(
            "a response with the status {} was replaced, because {problem}",
            parts.status
        );
        Ok(Reply::unstored(problem::internal()))
    }
}

/// The error with which the layer rolls back a transaction or ends a lease: the service has failed, or has returned an
/// error response.
pub(crate) struct Undone<E> {
    pub(crate) reply: TakeCell<Result<Reply, E>>,
    /// Why the handler has failed, if it has returned a [`Failure`](crate::Failure).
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
