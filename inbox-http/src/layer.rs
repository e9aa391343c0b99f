//! [`IdempotencyLayer`] and its settings.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use axum::http::{HeaderName, Method, Request, StatusCode};
use inbox_core::{Inbox, InboxStore};
use tower_layer::Layer;

use crate::options::{KeySource, Options};

/// A layer that makes the handler's changes once for each idempotency key, and answers repeated requests with the first
/// response. See the [crate's page](crate).
///
/// This example has one layer for an API, and one for a provider's webhook:
///
/// ```
/// use axum::{Router, http::Request, body::Bytes, routing::post};
/// use inbox_core::{Inbox, MemoryInbox};
/// use inbox_http::{Failure, IdempotencyLayer, Tx};
///
/// # async fn create_order(_tx: Tx<MemoryInbox>) -> Result<(), Failure> { Ok(()) }
/// # async fn receive_event(_tx: Tx<MemoryInbox>) -> Result<(), Failure> { Ok(()) }
/// # fn main() -> inbox_core::Result<()> {
/// let inbox = Inbox::new(MemoryInbox::new(), "shop-api")?;
/// let delivery = |request: &Request<Bytes>| {
///     let id = request.headers().get("x-github-delivery")?;
///     Some(id.to_str().ok()?.to_owned())
/// };
/// let app: Router = Router::new()
///     .route("/orders", post(create_order))
///     .route_layer(IdempotencyLayer::new(inbox.clone()))
///     .route("/webhooks/github", post(receive_event).layer(IdempotencyLayer::new(inbox).key(delivery)));
/// # Ok(()) }
/// ```
///
/// # Closed connections
///
/// If the client closes the connection after it has sent the whole request, the layer still processes the request in the
/// background. The client gets the response when it repeats the request.
#[must_use = "add the layer to a router"]
pub struct IdempotencyLayer<S> {
    pub(crate) inbox: Inbox<S>,
    pub(crate) options: Options,
}

impl<S: InboxStore> IdempotencyLayer<S> {
    /// Creates a layer that opens a transaction for each request. Handlers get it with the extractor [`Tx`](crate::Tx).
    ///
    /// If the transaction conflicts with another one, for example because of a deadlock, the handler runs again. The
    /// inbox's [retry policy](Inbox::with_retry) applies, but not its time limit; see [`time_limit`](Self::time_limit).
    pub fn new(inbox: Inbox<S>) -> Self {
        let options = Options::default();
        Self {
            inbox: inbox.with_time_limit(options.time_limit),
            options,
        }
    }

    /// Runs handlers under a [lease](Inbox::process_leased) instead of in a transaction. Use this for handlers that
    /// call other services.
    ///
    /// Only one request at a time runs the handler for a key. The response is stored after the handler has returned.
    /// **If the process crashes between the effect and the response, the next request runs the handler again.** So pass
    /// an idempotency key to the services that you call: the [`Lease`](inbox_core::Lease) in the request's extensions
    /// contains an id that is the same in each run.
    ///
    /// While the handler runs, the layer renews the lease. If the process crashes, a repeated request can run the
    /// handler again after the duration `lease`.
    pub fn leased(mut self, lease: Duration) -> Self {
        self.options.lease = Some(lease);
        self
    }

    /// Sets the header that contains the key, such as `HeaderName::from_static("x-request-id")`. The default is
    /// `Idempotency-Key`. Double quotes around the key are removed, and requests with the same key are compared.
    pub fn key_header(mut self, name: HeaderName) -> Self {
        self.options.key = KeySource::Header(name);
        self
    }

    /// Sets a function that finds a request's key, instead of a [header](Self::key_header).
    ///
    /// Use this for webhooks, whose providers send the event's id in another header or in the body. If `key` returns
    /// `None`, the request has no key.
    ///
    /// A request with the same key and another query gets the status 422. One with **another body gets the first
    /// response**, and the layer logs a warning, because some providers change an event when they send it again. It gets
    /// the status 422 instead if you call [`compare_bodies`](Self::compare_bodies), or if the request has a
    /// header with `idempotency` in its name.
    pub fn key(mut self, key: impl Fn(&Request<Bytes>) -> Option<String> + Send + Sync + 'static) -> Self {
        self.options.key = KeySource::Function(Arc::new(key));
        self
    }

    /// Refuses a request with a used key and another body (status 422), also if the key comes from a
    /// [function](Self::key).
    pub fn compare_bodies(mut self) -> Self {
        self.options.compares_bodies = true;
        self
    }

    /// Does not compare the queries of requests with the same key. Use this for a webhook whose provider puts a new time
    /// or signature into the query of each delivery.
    ///
    /// **A request that differs only in its query gets the first response.** So if the query names a shop or an account,
    /// return that from [`caller`](Self::caller). Requests from before you changed this setting can get the status 422
    /// if they are repeated.
    pub fn ignore_query(mut self) -> Self {
        self.options.ignores_query = true;
        self
    }

    /// Handles all requests with this method, in addition to `POST` and `PATCH`. For `PUT` and `DELETE`, the key is
    /// optional.
    ///
    /// Without this, the layer handles `PUT` and `DELETE` only if the handler has the extractor [`Tx`](crate::Tx). It
    /// learns that by passing the request on, so the layers and extractors between it and `Tx` start twice. Call this if
    /// one of them reads the body, under a [lease](Self::leased), and for [`Tx::take`](crate::Tx::take).
    pub fn method(mut self, method: Method) -> Self {
        self.options.methods.push(method);
        self
    }

    /// Sets how to identify the caller, for example by the user id that your authentication layer has added to the
    /// request's extensions. Each caller then has its own keys.
    ///
    /// Without this, all callers share their keys. Somebody who guesses another caller's key and request then gets that
    /// caller's response. So the layer warns once if a request has an `Authorization` or `Cookie` header, unless the
    /// key is a webhook's event id.
    ///
    /// **Adding this to a running service changes the id of every request.** A retry of an earlier request then looks
    /// new, and runs the handler again.
    ///
    /// If `caller` returns `None`, the request gets a response with the status 401, and the layer logs an error: the
    /// layer that authenticates must run first, so add it to the router after this one. If you allow anonymous callers,
    /// return a text such as `"anonymous"` for them. They share their keys.
    pub fn caller(mut self, caller: impl Fn(&Request<Bytes>) -> Option<String> + Send + Sync + 'static) -> Self {
        self.options.caller = Some(Arc::new(caller));
        self
    }

    /// Accepts requests without a key. Each of them counts as new, and gets a random key. By default, they get a response
    /// with the status 400.
    pub fn optional_key(mut self) -> Self {
        self.options.requires_key = false;
        self
    }

    /// Sets which responses with a status of 400 and above are stored. By default, those with a status below 500 are
    /// stored, unless they [invite a retry](crate#responses).
    ///
    /// A repeated request gets the stored response. If the response was not stored, the handler runs again.
    pub fn store_errors(mut self, stores: fn(StatusCode) -> bool) -> Self {
        self.options.stores_error = Some(stores);
        self
    }

    /// Sets how long a repeated request waits for the first one to finish. After that, or by default immediately, it
    /// gets a response with the status 409.
    ///
    /// If another process is handling the first request, the store's own settings apply first. For example, PostgreSQL
    /// waits for the other transaction by default; see [`WaitPolicy`](inbox_core::WaitPolicy).
    pub fn wait(mut self, max_wait: Duration) -> Self {
        self.options.wait = max_wait;
        self
    }

    /// Sets how long a request may take in a transaction, including the handler, waiting for a connection, and retries.
    /// The default is 10 seconds. After that, the changes are rolled back, and the client gets a response with the status
    /// 503.
    ///
    /// Under a [lease](Self::leased), the handler has no time limit. The limit then applies to taking the lease, and to
    /// storing the response.
    pub fn time_limit(mut self, limit: Duration) -> Self {
        self.options.time_limit = limit;
        self.inbox = self.inbox.with_time_limit(limit);
        self
    }

    /// Sets the maximum size of a request's body in bytes. The default is 1 MiB. A larger request gets a response with
    /// the status 413.
    ///
    /// The layer reads the body before it opens a transaction, so slow clients do not block others. Until then, each
    /// request can need this much memory. The layer does not limit how long that takes.
    pub fn max_request_body(mut self, bytes: usize) -> Self {
        self.options.max_request_body = bytes;
        self
    }

    /// Passes large bodies on instead of refusing them.
    ///
    /// - If a request's body is larger than [`max_request_body`](Self::max_request_body), the layer compares only its
    ///   beginning with other requests, byte for byte. The layer cannot run the handler again after a conflict between
    ///   transactions, so the client must repeat the request.
    /// - If a response has more than [1 MiB](Inbox::MAX_ANSWER_BYTES), or is a stream that does not end within a
    ///   second (or a tenth of the [time limit](Self::time_limit), if that is less), the layer
    ///   commits the changes and sends the response, but does not store it. Repeated requests get a response with the
    ///   status 409. Without this option, the layer rolls the changes back, and the client gets a response with the
    ///   status 500. Under a [lease](Self::leased), such responses are always passed on, because their effects cannot
    ///   be undone.
    pub fn pass_large_bodies(mut self) -> Self {
        self.options.passes_large_bodies = true;
        self
    }
}

impl<S, Svc> Layer<Svc> for IdempotencyLayer<S> {
    type Service = Idempotent<Svc, S>;

    fn layer(&self, service: Svc) -> Self::Service {
        Idempotent {
            layer: Arc::new(self.clone()),
            service,
        }
    }
}

impl<S> Clone for IdempotencyLayer<S> {
    fn clone(&self) -> Self {
        Self {
            inbox: self.inbox.clone(),
            options: self.options.clone(),
        }
    }
}

impl<S> fmt::Debug for IdempotencyLayer<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IdempotencyLayer")
            .field("inbox", &self.inbox)
            .field("lease", &self.options.lease)
            .finish_non_exhaustive()
    }
}

/// A service with an [`IdempotencyLayer`].
#[derive(Debug)]
pub struct Idempotent<Svc, S> {
    pub(crate) layer: Arc<IdempotencyLayer<S>>,
    pub(crate) service: Svc,
}

impl<Svc: Clone, S> Clone for Idempotent<Svc, S> {
    fn clone(&self) -> Self {
        Self {
            layer: Arc::clone(&self.layer),
            service: self.service.clone(),
        }
    }
}
