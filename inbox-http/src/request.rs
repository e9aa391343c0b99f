//! [`Repeatable`], a request that was read.

use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http;
use axum::response::Response;

use crate::body::{self, Read};
use crate::handler::Handler;
use crate::identity::Identity;
use crate::options::Options;
use crate::problem;
use crate::shared::Shared;

/// A request that can be sent to the handler several times.
pub(crate) struct Repeatable<H> {
    handler: H,
    pub(crate) identity: Identity,
    /// The request with its body. If the body is above the limit, with the beginning of the body.
    start: http::Request<Bytes>,
    /// The whole body if it is above the limit. It can be sent only once.
    large: Shared<Body>,
    pub(crate) is_large: bool,
}

impl<H: Handler> Repeatable<H> {
    /// Reads the body, and finds the caller and the key. Returns a response if one of them is missing.
    pub(crate) async fn read(request: Request, handler: H, options: &Options) -> Result<Self, Response> {
        let (parts, body) = request.into_parts();
        let limit = options.max_request_body;
        let (start, large) = match body::read(body, limit, None).await {
            Read::Whole(body) => (body, None),
            Read::Partly { start, whole } if options.passes_large_bodies => (start, Some(whole)),
            Read::Partly { .. } => return Err(problem::request_too_large(limit)),
            Read::Failed { .. } => return Err(problem::unreadable_body()),
        };
        let start = http::Request::from_parts(parts, start);
        Ok(Self {
            handler,
            identity: Identity::of(&start, large.is_some(), options)?,
            start,
            is_large: large.is_some(),
            large: Shared::new(large),
        })
    }

    /// Sends the request to the handler, with an extension.
    pub(crate) async fn send<T>(&self, extension: T) -> Result<Response, H::Failure>
    where
        T: Clone + Send + Sync + 'static,
    {
        let large = self.large.take();
        let mut request = self.start.clone().map(|start| large.unwrap_or_else(|| start.into()));
        request.extensions_mut().insert(extension);
        self.handler.send(request).await
    }

    /// Returns whether the handler has already received a body that can be sent only once.
    pub(crate) fn is_spent(&self) -> bool {
        self.is_large && self.large.is_empty()
    }
}
