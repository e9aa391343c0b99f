//! A web UI for operating consumers that use the inbox pattern. Operators can monitor each consumer group, find a
//! message by id or content, pause a group, and retry, correct, export or discard failed messages.
//!
//! The UI exposes payloads and headers, and can change messages. **[`router`] does not authenticate requests**, so
//! mount it behind your service's authentication. Each change is logged as an `info` event with a `change` field. To
//! record who made a change, run the request in a span that names the user. Bulk changes keep that span when they
//! continue in the background.
//!
//! ```
//! use axum::{Router, extract::Request, http::StatusCode, middleware, middleware::Next, response::Response};
//! use inbox_core::{Inbox, MemoryInbox};
//! use tracing::Instrument;
//! # fn find_operator(_: &Request) -> Option<String> { None }
//!
//! async fn only_operators(request: Request, next: Next) -> Result<Response, StatusCode> {
//!     let user = find_operator(&request).ok_or(StatusCode::FORBIDDEN)?;
//!     // At a lower level, a log filter could disable the span but keep the events.
//!     Ok(next.run(request).instrument(tracing::error_span!("operator", user)).await)
//! }
//!
//! # fn main() -> inbox_core::Result<()> {
//! let inbox = Inbox::new(MemoryInbox::new(), "billing")?;
//! let page = inbox_ui::router(inbox).layer(middleware::from_fn(only_operators));
//! let app: Router = Router::new().nest_service("/inbox", page);
//! # Ok(()) }
//! ```
//!
//! This serves the UI at both `/inbox` and `/inbox/`. With `nest` instead of `nest_service`, axum routes only `/inbox`.
//!
//! The UI shows **all groups** in the store, not just the inbox's own group. Use [`Ui`] to restrict it to one group or
//! make it read-only. Pages refresh automatically if JavaScript is enabled, but also work without it. The UI loads no
//! third-party resources and is protected against cross-site request forgery (CSRF).
//!
//! To run the UI on its own port with a password, use [`serve`]. Try it with `cargo run -p inbox-ui --example demo`.

#![cfg_attr(docsrs, feature(doc_cfg))]

mod app;
mod blocked;
mod change;
mod chart;
mod download;
mod filter;
mod group;
mod groups;
mod guard;
mod holds;
mod html;
mod message;
mod names;
mod options;
mod patience;
mod pause;
mod payload;
mod problem;
mod recent;
mod repair;
mod reveal;
mod routes;
mod search;
mod tab;
mod timers;

use std::io;

/// Re-exported because [`router`] returns an `axum::Router`.
#[doc(no_inline)]
pub use axum;
use axum::Router;
use inbox_core::{Inbox, Pending, Upkeep};
use tokio::net::TcpListener;

pub use crate::options::Ui;
/// Exported for the `inbox` CLI.
#[doc(hidden)]
pub use crate::payload::PayloadText;

/// Returns the web UI as a router to mount in your own axum service.
///
/// **The router does not authenticate anyone.** Add your own authentication as a layer. For options, use [`Ui`].
pub fn router<S: Upkeep + Pending>(inbox: Inbox<S>) -> Router {
    Ui::new(inbox).router()
}

/// Serves the web UI until `shutdown` completes.
///
/// If `password` is given, the server requires HTTP Basic authentication with that password and any user name. Without
/// a password, the UI is available only on this machine. Connections are not encrypted, so use a TLS reverse proxy or
/// an SSH tunnel on untrusted networks. A shared password does not identify users, so the log cannot say who made a
/// change.
///
/// # Errors
///
/// Returns [`io::ErrorKind::InvalidInput`] if `password` is empty, or if it is `None` and the listener is not bound to
/// a loopback address. Also returns I/O errors from the listener.
pub async fn serve<S: Upkeep + Pending>(
    inbox: Inbox<S>,
    listener: TcpListener,
    password: Option<String>,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    Ui::new(inbox).serve(listener, password, shutdown).await
}
