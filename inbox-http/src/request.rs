//! [`BufferedRequest`], a request whose body has been read into memory.

use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http;
use axum::response::Response;

use crate::body::{self, ReadOutcome};
use crate::handler::Handler;
use crate::identity::Identity;
use crate::options::Options;
use crate::problem;
use crate::shared::TakeCell;

/// A request with a buffered body, so that the layer can run the handler again, for example after a transaction
/// conflict.
pub(crate) struct BufferedRequest<H> {
    handler: H,
    pub(crate) identity: Identity,
    /// The request and its body, or only a prefix of the body if it exceeds `max_request_body`.
    buffered: http::Request<Bytes>,
    /// The full body as a stream if it exceeds `max_request_body`. A stream can be sent to the handler only once.
    large_body: TakeCell<Body>,
    pub(crate) is_large: bool,
}

impl<H: Handler> BufferedRequest<H> {
    /// Buffers the body and computes the request's identity. Returns an error response if the body is too large or
    /// unreadable, the caller is unknown, or the key is missing or invalid.
    pub(crate) async fn read(request: Request, handler: H, options: &Options) -> Result<Self, Response> {
        let (parts, body) = request.into_parts();
        let limit = options.max_request_body;
        // Under a lease, a `PUT` without a key has no size limit, so adding a key must not get it rejected.
        let is_optional = options.lease.is_some() && !options.methods.contains(&parts.method);
        let passes_large_body = options.passes_large_bodies || is_optional;
        let (prefix, large_body) = match body::read(body, limit, None).await {
            ReadOutcome::Complete(body) => (body, None),
            ReadOutcome::Partial { prefix, full_body } if passes_large_body => (prefix, Some(full_body)),
            ReadOutcome::Partial { .. } => return Err(problem::request_too_large(limit)),
            ReadOutcome::Failed { .. } => return Err(problem::unreadable_body()),
        };
        let buffered = http::Request::from_parts(parts, prefix);
        Ok(Self {
            handler,
            identity: Identity::of(&buffered, large_body.is_some(), options)?,
            buffered,
            is_large: large_body.is_some(),
            large_body: TakeCell::new(large_body),
        })
    }

    /// Sends a clone of the request to the handler. `extension` is added to the request's extensions, which is how the
    /// handler gets its transaction or lease.
    pub(crate) async fn send<T>(&self, extension: T) -> Result<Response, H::Failure>
    where
        T: Clone + Send + Sync + 'static,
    {
        let large_body = self.large_body.take();
        let mut request = self
            .buffered
            .clone()
            .map(|prefix| large_body.unwrap_or_else(|| prefix.into()));
        request.extensions_mut().insert(extension);
        self.handler.send(request).await
    }

    /// Returns whether an oversized body has already been streamed to the handler, so the request cannot be sent again.
    pub(crate) fn is_body_consumed(&self) -> bool {
        self.is_large && self.large_body.is_empty()
    }
}
