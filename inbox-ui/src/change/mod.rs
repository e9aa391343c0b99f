//! Retries, discards and restores messages. A button affects only the messages that the operator saw, never messages
//! that arrived after the page was rendered.

mod buttons;
mod confirm;
mod job;
mod notice;
mod target;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use inbox_core::{Inbox, Pending, PendingChange, Result, Upkeep};
use maud::html;
use tokio::time::timeout;

pub(crate) use self::buttons::{buttons, message_buttons, selection_buttons};
pub(crate) use self::notice::Notice;
pub(crate) use self::target::Target;
use crate::app::App;
use crate::html::Page;
use crate::problem::Problem;
use crate::recent::Stage;

/// How long a request waits for its change to finish before redirecting to a page that shows the progress.
const INLINE_WAIT: Duration = Duration::from_secs(3);

pub(crate) fn routes<S: Upkeep + Pending>() -> Router<Arc<App<S>>> {
    let confirm_route = |change| get(move |State(app), target| confirmation::<S>(app, change, target));
    let apply_route = |change| {
        post(move |State(app): State<Arc<App<S>>>, target: Target| async move {
            let inbox = app.inbox_for(&target.group)?;
            apply(app, inbox, change, target)
                .await
                .map_err(Problem::from_change_error)
        })
    };
    Router::new()
        .route(
            "/discard",
            confirm_route(PendingChange::Discard).merge(apply_route(PendingChange::Discard)),
        )
        .route("/confirm-retry", confirm_route(PendingChange::Retry))
        .route("/retry", apply_route(PendingChange::Retry))
        .route("/confirm-restore", confirm_route(PendingChange::Restore))
        .route("/restore", apply_route(PendingChange::Restore))
}

async fn confirmation<S: Upkeep + Pending>(
    app: Arc<App<S>>,
    change: PendingChange,
    target: Target,
) -> Result<Page, Problem> {
    let inbox = app.inbox_for(&target.group)?;
    let selection = target.select(&app, &inbox).await?;
    Ok(confirm::page(&app, &inbox, change, target, selection).await?)
}

async fn apply<S: Upkeep + Pending>(
    app: Arc<App<S>>,
    inbox: Inbox<S>,
    change: PendingChange,
    target: Target,
) -> Result<Response> {
    let confirmed = target
        .confirmed
        .and_then(|handle| app.selections.get(inbox.group(), handle));
    let mut selection = match confirmed {
        Some(selection) => Arc::unwrap_or_clone(selection),
        None => target.select(&app, &inbox).await?,
    };
    let is_different = target.shown.is_some_and(|shown| shown != selection.snapshot());
    // A failed message may have committed some of its writes, which a retry would repeat. We ask the operator to
    // confirm such a retry. Our own forms always send a `state` field, so a request without one comes from a script,
    // which cannot confirm. A script's retry just skips those messages.
    let can_confirm = !target.filter.state.is_empty() && target.confirmed.is_none();
    if is_different || can_confirm && change == PendingChange::Retry && selection.may_have_effects() > 0 {
        let mut page = confirm::page(&app, &inbox, change, target, selection).await?;
        page.notice =
            is_different.then(|| html! { p { "Nothing was changed, because the list is no longer as it was shown." } });
        return Ok((StatusCode::CONFLICT, page).into_response());
    }
    if target.effects_checked {
        selection = selection.effects_checked();
    }

    let mut progress = job::start(Arc::clone(&app), inbox.clone(), change, selection);
    let handle = app.jobs.add(inbox.group(), 0, progress.clone());
    let _ = timeout(INLINE_WAIT, async { while progress.changed().await.is_ok() {} }).await;
    let job = progress.borrow().clone();
    match job.stage {
        Stage::Failed(error) => Err(error),
        _ => Ok(Redirect::to(&notice::link_for(&target, change, &job, handle)).into_response()),
    }
}
