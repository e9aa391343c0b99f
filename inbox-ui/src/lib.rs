//! A web page for people who operate consumers that use the inbox pattern. They see what happens in each consumer
//! group, find a message by its id or content, and retry, correct, export or discard messages that failed.
//!
//! ```
//! use axum::Router;
//! use inbox_core::{Inbox, MemoryInbox};
//!
//! # fn main() -> inbox_core::Result<()> {
//! let inbox = Inbox::new(MemoryInbox::new(), "billing")?;
//! let app: Router = Router::new().nest_service("/inbox", inbox_ui::router(inbox));
//! # Ok(()) }
//! ```
//!
//! The page is then at `/inbox` and `/inbox/`. With `nest` instead of `nest_service`, axum routes only the first. The page
//! shows **all groups** of the store, whatever the inbox's own group is. With JavaScript, it updates itself, but it also
//! works without. It loads nothing from other servers.
//!
//! To run the page on its own port, use [`serve`]. Try it with `cargo run -p inbox-ui --example demo`.
//!
//! # Security
//!
//! The page shows payloads and headers, and can change messages. So give access to operators only: [`router`] leaves
//! that to your service, and [`serve`] asks for a password. Other websites cannot change anything through the browser
//! of an operator.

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
mod html;
mod message;
mod names;
mod patience;
mod payload;
mod problem;
mod recent;
mod repair;
mod search;

use std::io;
use std::sync::Arc;
use std::time::Duration;

/// Re-exported because [`router`] returns an `axum::Router`.
#[doc(no_inline)]
pub use axum;
use axum::extract::{DefaultBodyLimit, OriginalUri};
use axum::http::header::CONTENT_TYPE;
use axum::response::Redirect;
use axum::routing::get;
use axum::{Router, middleware};
use inbox_core::{Inbox, Pending, Upkeep};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::app::App;
use crate::guard::Access;
/// For the program `inbox`.
#[doc(hidden)]
pub use crate::payload::PayloadText;

/// Returns the page as a router to mount in your own axum service.
///
/// **The router does not authenticate anyone.** Add your own authentication, for example as a layer.
pub fn router<S: Upkeep + Pending>(inbox: Inbox<S>) -> Router {
    let file = |format, text| get(async move || ([(CONTENT_TYPE, format)], text));
    Router::new()
        .route("/", get(start))
        .route("/groups", get(groups::groups))
        .route("/group", get(group::group))
        .route("/message", get(message::message))
        .route("/payload", get(download::payload))
        .route("/search", get(search::search))
        .route("/original", get(download::original))
        .route("/export", get(download::export))
        .route(
            "/repair",
            get(repair::form)
                .post(repair::repair)
                .layer(DefaultBodyLimit::max(repair::MAX_FORM)),
        )
        .merge(change::routes())
        .route("/style.css", file("text/css; charset=utf-8", include_str!("style.css")))
        .route(
            "/script.js",
            file("text/javascript; charset=utf-8", include_str!("script.js")),
        )
        .route("/icon.svg", file("image/svg+xml", include_str!("icon.svg")))
        .route("/{page}", get(problem::no_page))
        .with_state(Arc::new(App::new(inbox)))
        .layer(middleware::from_fn(guard::protect))
}

/// Redirects to the first page. All pages are in the same folder, so that relative links work wherever the router is
/// mounted.
async fn start(OriginalUri(uri): OriginalUri) -> Redirect {
    let folder = uri.path().rsplit('/').next().unwrap_or_default();
    Redirect::to(&if folder.is_empty() {
        "groups".into()
    } else {
        format!("./{folder}/groups")
    })
}

/// Serves the page until `shutdown` completes.
///
/// If `password` is given, browsers ask for it, and any user name works. Without a password, the page is only available
/// on this computer. The connection is not encrypted, so use a reverse proxy with TLS, or an SSH tunnel, in networks
/// that you do not trust.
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
    /// Browsers keep connections open, so do not wait for all of them.
    const GRACE: Duration = Duration::from_secs(3);
    let access = Access::new(password.as_deref(), listener.local_addr()?.ip())?;
    let pages = router(inbox).layer(middleware::from_fn_with_state(access, guard::check));
    let (stop, stopped) = oneshot::channel::<()>();
    let shutdown = async move {
        shutdown.await;
        drop(stop);
    };
    let server = axum::serve(listener, pages).with_graceful_shutdown(shutdown);
    tokio::select! {
        result = server => result,
        () = async { let _ = stopped.await; sleep(GRACE).await } => Ok(()),
    }
}
