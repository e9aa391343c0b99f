//! Finds a message by its id, in all groups.

use std::sync::Arc;

use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect, Response};
use inbox_core::{MessageId, Pending, PendingMessage, PendingState, Upkeep, input};
use maud::{Markup, html};
use serde::Deserialize;

use crate::app::{App, Found, find};
use crate::html::{Page, link, relative, short};
use crate::message::reasons;
use crate::problem::Problem;

#[derive(Deserialize)]
pub(crate) struct Search {
    #[serde(default)]
    id: String,
}

pub(crate) async fn search<S: Upkeep + Pending>(
    State(app): State<Arc<App<S>>>,
    Query(search): Query<Search>,
) -> Result<Response, Problem> {
    input::ids(&search.id)?; // also if there is no group
    let groups = app.names().await?;
    let mut found = Vec::new();
    for group in &groups {
        if let Some(message) = find(&app, &app.inbox_of(group.as_str())?, &search.id).await? {
            let link = link("message", &[("group", group.as_str()), ("id", &search.id)]);
            found.push((message, group.as_str(), link));
        }
    }
    if let [(_, _, only)] = found.as_slice() {
        return Ok(Redirect::to(only).into_response());
    }
    let content = html! {
        h1 { (short(&search.id)) }
        @if found.is_empty() {
            p { "No group has a record of this message." }
            @if !groups.is_empty() && input::search_text(&search.id).is_ok() {
                div.state {
                    p { "If this is not an id, but for example an order number, search the payloads and errors of a group:" }
                    div.buttons {
                        @for group in &groups {
                            a.button href=(link("group", &[("name", group.as_str()), ("text", &search.id)])) { (group) }
                        }
                    }
                }
            }
            (reasons(MessageId::new(search.id.trim())?))
        } @else {
            p { "Each group processes the message separately:" }
            ul.rows {
                @for (message, group, link) in &found { li { div { a href=(link) { (group) } " " (state(message)) } } }
            }
        }
    };
    let mut page = Page::new(search.id.as_str(), content);
    if found.is_empty() {
        page.status = StatusCode::NOT_FOUND;
    }
    page.search = search.id;
    Ok(page.into_response())
}

/// Shows what a group did with the message.
fn state(found: &Found) -> Markup {
    let since = |pending: &PendingMessage| match pending.state {
        PendingState::Discarded => pending.available_at.unwrap_or(pending.created_at),
        _ => pending.created_at,
    };
    match found {
        Found::Pending(pending) => html! {
            span.bad[pending.state == PendingState::Dead] { (pending.state.as_str()) }
            span.quiet { " (" (relative(since(pending))) ")" }
            @if let Some(error) = pending.error.lines().next() { p.error { (short(error)) } }
        },
        Found::Processed(record) => html! {
            "processed "
            @if let Some(at) = record.processed_at { span.quiet { "(" (relative(at)) ")" } }
        },
    }
}
