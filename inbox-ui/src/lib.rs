//! A web page for people who operate consumers that use the inbox pattern. They see what happens in each consumer
//! group, find a message by its id or content, and retry, correct, export or discard messages that failed. They can also
//! pause a group.
//!
//! The page shows payloads and headers, and can change messages. **[`router`] does not check who opens it**, so mount it
//! behind your service's authentication. Each change is logged as an `info` event with a `change` field. To record who
//! made it, run the request in a span that names the user. Bulk changes keep that span in the background.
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
//! The page is then at `/inbox` and `/inbox/`. With `nest` instead of `nest_service`, axum routes only the first. The page
//! shows **all groups** of the store, whatever the inbox's own group is. [`Ui`] limits it to one group, or makes it
//! read-only. With JavaScript, it updates itself, but it also works without. It loads nothing from other servers, and
//! other websites cannot change anything through the browser of an operator.
//!
//! To run the page on its own port and with a password, use [`serve`]. Try it with `cargo run -p inbox-ui --example demo`.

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
/// For the program `inbox`.
#[doc(hidden)]
pub use crate::payload::PayloadText;

/// Returns the page as a router to mount in your own axum service.
///
/// **The router does not authenticate anyone.** Add your own authentication as a layer. [`Ui`] has options.
pub fn router<S: Upkeep + Pending>(inbox: Inbox<S>) -> Router {
    Ui::new(inbox).router()
}

/// Serves the page until `shutdown` completes.
///
/// If `password` is given, browsers ask for it, and any user name works. Without a password, the page is only available
/// on this computer. The connection is not encrypted, so use a reverse proxy with TLS, or an SSH tunnel, in networks
/// that you do not trust. A shared password identifies nobody, so the log does not say who made a change.
///
/// # Errors
///
/// Returns [`io::ErrorKind::InvalidInput`] if `password` is empty, or if it is `None` and other computers can reach the
/// listener. Also returns errors of the listener.
pub async fn serve<S: Upkeep + Pending>(
    inbox: Inbox<S>,
    listener: TcpListener,
    password: Option<String>,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    Ui::new(inbox).serve(listener, password, shutdown).await
}
