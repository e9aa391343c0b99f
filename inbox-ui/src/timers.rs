//! The page of a group's timers and schedules, with the buttons that run or cancel one.

use std::sync::Arc;
use std::time::SystemTime;

use axum::Form;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::Redirect;
use inbox_core::operators::{TimerInfo, TimerRequest};
use inbox_core::{Error, Pending, Upkeep, input};
use maud::{Markup, html};
use serde::Deserialize;

use crate::app::App;
use crate::html::{Page, absolute, hidden, link, number, short};
use crate::options::Mode;
use crate::patience::patiently;
use crate::problem::Problem;

const SHOWN: usize = 50;

/// The list reads at most this many timers, so that the page stays fast with millions.
const LOOKED_AT: usize = 10_000;

#[derive(Deserialize)]
pub(crate) struct Which {
    group: String,
    #[serde(default)]
    name: String,
    /// On the page, this asks for a confirmation.
    request: Option<TimerRequest>,
}

pub(crate) fn link_to(group: &str) -> Markup {
    html! { a href=(link("timers", &[("group", group)])) { "Timers and schedules" } }
}

pub(crate) async fn timers<S: Upkeep + Pending>(
    State(app): State<Arc<App<S>>>,
    Query(Which { group, name, request }): Query<Which>,
) -> Result<Page, Problem> {
    let inbox = app.inbox_of(&group)?;
    let timers = if name.is_empty() {
        patiently(inbox.timers(SHOWN, LOOKED_AT)).await?
    } else {
        Vec::from_iter(app.in_time(inbox.find_timer(&name)).await?)
    };
    let request = request.filter(|_| !name.is_empty());
    let content = html! {
        h1 { "Timers of " a href=(link("group", &[("name", &group)])) { (group) } }
        form #filter action="timers" aria-label="Filter" {
            (hidden(&[("group", &group)]))
            label {
                span.quiet { "Name" }
                input name="name" value=(short(&name)) autocomplete="off" autocapitalize="none" spellcheck="false";
            }
            button { "Find" }
        }
        @if timers.is_empty() {
            p.quiet {
                "There is no timer or schedule" @if !name.is_empty() { " with this name" } ". "
                "A timer that has fired is an ordinary message of the group."
            }
        }
        ul.rows {
            @for timer in &timers {
                li { (summary(timer)) @if app.options.mode == Mode::ReadWrite { (buttons(&group, timer, request)) } }
            }
        }
        @if timers.len() == SHOWN {
            p.quiet {
                "These are the next of the " (number(LOOKED_AT as u64)) " that were set first. Find others by their name, or "
                "with the command " code { "inbox timers" } "."
            }
        }
    };
    Ok(Page::new(format!("Timers of {group}"), content))
}

fn summary(timer: &TimerInfo) -> Markup {
    html! {
        div {
            p { b { (timer.name) } " " span.quiet { (short(timer.schedule.as_ref().unwrap_or(&timer.subject))) } }
            p { @if timer.next < SystemTime::now() { b.bad { "Due since" } } @else { "Next" } " " (absolute(timer.next)) }
            @if let Some(request) = timer.request {
                p role="status" { "Requested: " (label(timer, request)) ". A consumer of the group carries this out." }
            } @else if !timer.error.is_empty() {
                p.error { (short(&timer.error)) }
            }
        }
    }
}

/// Neither request can be undone, so each needs a second click.
fn buttons(group: &str, timer: &TimerInfo, to_confirm: Option<TimerRequest>) -> Markup {
    let fields =
        |request: TimerRequest| hidden(&[("group", group), ("name", &timer.name), ("request", request.as_str())]);
    html! {
        div.buttons {
            @if let Some(request) = to_confirm {
                form method="post" action="request-timer" {
                    (fields(request)) "You cannot undo this. " button.primary { (label(timer, request)) }
                }
            } @else {
                @for request in [TimerRequest::Run, TimerRequest::Cancel] {
                    @let label = label(timer, request);
                    form action="timers" {
                        (fields(request))
                        button.quiet aria-label={ (label) ": " (timer.name) } { (label) "…" }
                    }
                }
            }
        }
    }
}

const fn label(timer: &TimerInfo, request: TimerRequest) -> &'static str {
    match (request, &timer.schedule) {
        (TimerRequest::Cancel, None) => "Cancel the timer",
        (TimerRequest::Cancel, Some(_)) => "Skip the next run",
        _ => "Run now",
    }
}

#[derive(Deserialize)]
pub(crate) struct Change {
    group: String,
    name: String,
    request: TimerRequest,
}

pub(crate) async fn request<S: Upkeep + Pending>(
    State(app): State<Arc<App<S>>>,
    Form(Change { group, name, request }): Form<Change>,
) -> Result<Redirect, Problem> {
    let inbox = app.inbox_of(&group)?;
    if app
        .in_time(inbox.request_timer(&name, request))
        .await
        .map_err(failed)?
        .is_none()
    {
        return Err(Problem {
            status: StatusCode::NOT_FOUND,
            title: "There is no such timer".into(),
            details: name,
            advice: "Nothing was changed. It has fired, or somebody has cancelled it.",
            live: false,
        });
    }
    let change = format!("{} timer", request.as_str());
    tracing::info!(group = %input::printable(&group), timer = %input::printable(&name), change, "an operator changed a timer");
    Ok(Redirect::to(&link("timers", &[("group", &group), ("name", &name)])))
}

fn failed(error: Error) -> Problem {
    let is_retryable = error.is_retryable();
    let mut problem = Problem::of_change(error);
    if is_retryable {
        problem.advice =
            "The request may be stored. Look at the timer before you repeat it, or a schedule may run twice.";
    }
    problem
}
