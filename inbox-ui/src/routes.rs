//! The web UI's routing table.

use std::sync::Arc;

use axum::Router;
use axum::extract::{DefaultBodyLimit, OriginalUri, Request};
use axum::http::header::CONTENT_TYPE;
use axum::middleware::{self, Next};
use axum::response::Redirect;
use axum::routing::{get, post};
use inbox_core::{Pending, Upkeep};

use crate::app::App;
use crate::options::Mode;
use crate::problem::Problem;
use crate::{
    change, download, group, groups, guard, holds, message, once, pause, problem, repair, search, subjects, timers,
};

pub(crate) fn all<S: Upkeep + Pending>(app: App<S>) -> Router {
    let file = |content_type, text| get(async move || ([(CONTENT_TYPE, content_type)], text));
    Router::new()
        .route("/", get(index))
        .route("/groups", get(groups::groups))
        .route("/group", get(group::group))
        .route("/message", get(message::message))
        .route("/subjects", get(subjects::subjects))
        .route("/timers", get(timers::timers))
        .route("/payload", get(download::payload))
        .route("/search", get(search::search))
        .route("/original", get(download::original))
        .route("/export", get(download::export))
        .route("/export-selected", get(download::export_selected))
        .merge(changes(app.options.mode))
        .route("/style.css", file("text/css; charset=utf-8", include_str!("style.css")))
        .route(
            "/script.js",
            file("text/javascript; charset=utf-8", include_str!("script.js")),
        )
        .route("/icon.svg", file("image/svg+xml", include_str!("icon.svg")))
        .route("/{page}", get(problem::not_found))
        .with_state(Arc::new(app))
        .layer(middleware::map_response(problem::explain_rejection))
        .layer(middleware::from_fn(guard::protect))
}

/// Returns the routes that modify messages or groups, and their forms. In read-only mode, they all respond with 403.
fn changes<S: Upkeep + Pending>(mode: Mode) -> Router<Arc<App<S>>> {
    let repair = get(repair::form).post(repair::repair);
    let routes = change::routes()
        .route("/repair", repair.layer(DefaultBodyLimit::max(repair::MAX_FORM_BYTES)))
        .route("/request-timer", post(timers::request))
        .route("/pause-timers", post(pause::pause_timers))
        .route("/resume-timers", post(pause::resume_timers))
        .route("/end-hold", post(holds::end))
        .route("/pause", post(pause::pause))
        .route("/resume", post(pause::resume));
    match mode {
        Mode::ReadWrite => routes.route_layer(middleware::from_fn_with_state(Arc::default(), once::apply)),
        Mode::ReadOnly => routes.route_layer(middleware::from_fn(async |_: Request, _: Next| Problem::read_only())),
    }
}

/// Redirects to the group list. All pages live directly under the mount point, so relative links work wherever the
/// router is mounted.
async fn index(OriginalUri(uri): OriginalUri) -> Redirect {
    let segment = uri.path().rsplit('/').next().unwrap_or_default();
    Redirect::to(&if segment.is_empty() {
        "groups".into()
    } else {
        format!("./{segment}/groups")
    })
}
