//! [`Handler`], the service that the layer wraps, and [`EarlyExit`], the reasons why a request can end without a
//! response from that service.

use std::future::poll_fn;

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Request;
use axum::http;
use axum::response::Response;
use inbox_core::{BoxError, Delivery, Error, InFlight};
use tower_service::Service;

use crate::problem;

/// The service that the layer wraps.
pub(crate) trait Handler: Clone + Send + Sync + 'static {
    type Failure: Send + 'static;

    /// Waits until the service is ready, and calls it.
    fn send(&self, request: Request) -> impl Future<Output = Result<Response, Self::Failure>> + Send;
}

impl<Svc, B> Handler for Svc
where
    Svc: Service<Request, Response = http::Response<B>> + Clone + Send + Sync + 'static,
    Svc::Error: Send + 'static,
    Svc::Future: Send,
    B: HttpBody<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    type Failure = Svc::Error;

    async fn send(&self, request: Request) -> Result<Response, Svc::Error> {
        let mut service = self.clone();
        poll_fn(|cx| service.poll_ready(cx)).await?;
        let response = service.call(request).await?;
        Ok(response.map(Body::new))
    }
}

/// The reason a request ends without a response from the handler.
pub(crate) enum EarlyExit<E> {
    /// The layer responds itself, for example because the idempotency key is missing.
    Respond(Response),
    /// Another request with the same key is running.
    InFlight(InFlight),
    /// An earlier run left an expired [reservation](crate::reservation::Reservation). Claiming this delivery takes the
    /// key over.
    Abandoned(Delivery),
    /// The inner service returned an error instead of a response.
    Fail(E),
}

impl<E> From<Response> for EarlyExit<E> {
    fn from(response: Response) -> Self {
        Self::Respond(response)
    }
}

impl<E> From<Error> for EarlyExit<E> {
    fn from(error: Error) -> Self {
        Self::Respond(problem::from_error(&error))
    }
}
