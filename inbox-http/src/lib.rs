//! **Idempotent HTTP requests** for [axum] and other [tower](https://docs.rs/tower-service) services.
//!
//! Clients repeat a request if they get no response in time, and webhook providers repeat an event until they get a
//! successful response. With this layer, the handler changes the database only once, and every repeated request gets
//! the first response.
//!
//! ```
//! use axum::{Json, Router, http::StatusCode, routing::post};
//! use inbox_core::Inbox;
//! use inbox_http::{Failure, IdempotencyLayer, Tx};
//! use inbox_sqlite::SqliteInbox;
//!
//! async fn create_order(tx: Tx<SqliteInbox>, item: String) -> Result<(StatusCode, String), Failure> {
//!     tx.execute("INSERT INTO orders (item) VALUES (?1)", [item])?;
//!     Ok((StatusCode::CREATED, format!("order {}", tx.last_insert_rowid())))
//! }
//!
//! # #[tokio::main] async fn main() -> inbox_core::Result<()> {
//! let inbox = Inbox::new(SqliteInbox::open(":memory:").await?, "orders-api")?;
//! inbox.setup().await?;
//! let app: Router = Router::new().route("/orders", post(create_order)).route_layer(IdempotencyLayer::new(inbox));
//! # Ok(()) }
//! ```
//!
//! [`Tx`] is an open transaction. The handler's changes, the record of the request, and the response are committed
//! together. So a repeated request gets exactly the response that belongs to the stored changes, even if the server
//! crashed before it sent the response.
//!
//! `route_layer` applies the layer only to requests that match a route. With `layer`, the responses to requests for
//! unknown paths would be stored, too.
//!
//! A transaction cannot undo calls to other services. If the handler makes such calls, use
//! [`IdempotencyLayer::leased`].
//!
//! The layer can wrap any [`tower_service::Service`] whose requests have the type [`axum::extract::Request`].
//!
//! # Which requests are the same
//!
//! The layer handles `POST` and `PATCH` requests, and `PUT` and `DELETE` requests whose handlers use [`Tx`]. Others
//! pass through; see [`IdempotencyLayer::method`].
//!
//! The client sends a unique key in the header [`Idempotency-Key`], such as `"8e03978e-40d5-43e8-bc93-6894a57f9324"`,
//! with or without the quotes. Two requests are the same if they have the same key, method and path, and the same
//! [caller](IdempotencyLayer::caller). Webhook providers send their own ids; see [`IdempotencyLayer::key`].
//!
//! If such a request has another query or body, it is refused. These differences do not count: the boundary of an upload,
//! the order of up to 1,000 fields in a query or form, and the order of fields, white space and escapes in JSON of up to
//! 32 levels. Everything else is compared byte for byte, including numbers and uploaded files.
//!
//! **Check the caller's identity before this layer**, in a layer that you add after it, and tell this layer [who the
//! caller is](IdempotencyLayer::caller). Otherwise, callers can read each other's responses.
//!
//! # Responses
//!
//! | response | changes | repeated request |
//! | --- | --- | --- |
//! | below 400 | are committed | gets the stored response |
//! | 400 to 499 | are rolled back | gets the stored response |
//! | 400 to 499 that invite a retry, and 500 and above | are rolled back | runs the handler again |
//!
//! A response invites a retry if the same request can succeed later (408, 421, 423, 425, 429, or any status with the
//! header `Retry-After`), with other credentials (401, 403, 407), or with other headers (406, 411, 412, 415, 417, 426, 428,
//! 431).
//!
//! A stored response consists of its status, headers and body, but without the headers `Date` and `Set-Cookie` and
//! those that concern only the connection. When it is sent again, it has the additional header `Idempotent-Replayed:
//! true`. Responses are deleted with their records, so [purge](Inbox::purge) old records only when clients no longer
//! repeat those requests.
//!
//! # Problems
//!
//! The layer answers these requests itself, with [problem details](https://www.rfc-editor.org/rfc/rfc9457):
//!
//! | status | reason |
//! | --- | --- |
//! | <span id="missing-key">400</span> | The request has no key. |
//! | <span id="invalid-key">400</span> | The key is blank, there are several headers, or a quote is missing. |
//! | <span id="unreadable-body">400</span> | The request's body ends too early. |
//! | <span id="unknown-caller">401</span> | The application does not know the [caller](IdempotencyLayer::caller). |
//! | <span id="in-progress">409</span> | The first request is still running. `Retry-After` says when to repeat the request. See [`IdempotencyLayer::wait`]. |
//! | <span id="no-response">409</span> | The first request was processed, but its response was not stored. |
//! | <span id="too-large">413</span> | The request's body is too large. See [`IdempotencyLayer::max_request_body`]. |
//! | <span id="key-reused">422</span> | The key was already used for a request with a different query or body. |
//! | <span id="failed">500</span> | The handler or the inbox has failed. The cause is in the log. |
//! | <span id="unavailable">503</span> | The database is unavailable or busy, or the [time limit](IdempotencyLayer::time_limit) has passed. `Retry-After` says when to repeat the request. |
//!
//! The log contains the causes. To see it, install a subscriber of [tracing](https://docs.rs/tracing).
//!
//! [`Idempotency-Key`]: https://datatracker.ietf.org/doc/draft-ietf-httpapi-idempotency-key-header/
//! [`Inbox::purge`]: inbox_core::Inbox::purge

mod body;
mod content;
mod failure;
mod handler;
mod identity;
mod key;
mod layer;
mod movable;
mod on_demand;
mod once;
mod options;
mod problem;
mod replay;
mod reply;
mod request;
mod response;
mod running;
mod service;
mod shared;
mod shared_keys;
mod tx;
mod uri;

#[cfg(doc)]
use inbox_core::Inbox;

/// The web framework, re-exported so that you can use the same version as this crate.
#[doc(no_inline)]
pub use axum;
pub use failure::Failure;
pub use layer::{IdempotencyLayer, Idempotent};
pub use tx::Tx;
