//! [`BufferedRequest`], a request that was read.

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

/// A request that can be sent to the handler several times.
pub(crate) struct BufferedRequest<H> {
    handler: H,
    pub(crate) identity: Identity,
    /// The request with its body. If the body is above the limit, with the beginning of the body.
    buffered: http::Request<Bytes>,
    /// The whole body if it is above the limit. It can be sent only once.
    large_body: TakeCell<Body>,
    pub(crate) is_large: bool,
}

impl<H: Handler> BufferedRequest<H> {
    /// Reads the body, and finds the caller and the key. Returns a response if one of them is missing.
    pub(crate) async fn read(request: Request, handler: H, options: &Options) -> Result<Self, Response> {
        let (parts, body) = request.into_parts();
        let limit = options.max_request_body;
        let (prefix, large_body) = match body::read(body, limit, None).await {
            ReadOutcome::Complete(body) => (body, None),
            ReadOutcome::Partial { prefix, full_body } if options.passes_large_bodies => (prefix, Some(full_body)),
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

    /// Sends the request to the handler, with an extension.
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

    /// Returns whether the handler has already received a body that can be sent only once.
    pub(crate) fn is_body_consumed(&self) -> bool {
        self.is_large && self.large_body.is_empty()
    }
}
