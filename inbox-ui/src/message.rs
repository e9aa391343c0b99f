//! The message detail page.

use std::sync::Arc;
use std::time::SystemTime;

use axum::extract::{Query, State};
use axum::http::StatusCode;
use inbox_core::store::internal::cut_error;
use inbox_core::{
    BlockedKey, FailedAttempt, MessageId, Pending, PendingChange, PendingMessage, PendingState, Priority, Record,
    Resolution, Upkeep, input,
};
use maud::{Markup, html};
use serde::Deserialize;

use crate::app::{App, Found, find};
use crate::blocked;
use crate::change::{Notice, message_buttons};
use crate::html::{Page, absolute, count, link, relative, short};
use crate::names::{display_name, message_url};
use crate::options::Mode;
use crate::payload::{Preview, bytes_as_text, truncate};
use crate::problem::Problem;

/// The query parameters that identify a message.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct MessageQuery {
    pub(crate) group: String,
    /// The id in any form that [`input::ids`] accepts.
    id: String,
}

impl MessageQuery {
    /// Loads the pending message, including its payload. Fails with a 404 page if the message is not pending.
    pub(crate) async fn pending<S: Upkeep + Pending>(&self, app: &App<S>) -> Result<PendingMessage, Problem> {
        match find(app, &app.inbox_for(&self.group)?, &self.id).await? {
            Some(Found::Pending(message)) => Ok(*message),
            _ => Err(Problem {
                status: StatusCode::NOT_FOUND,
                title: "No payload".into(),
                details: self.id.clone(),
                advice: "The inbox keeps payloads only until a message is processed.",
                live: false,
            }),
        }
    }
}

pub(crate) async fn message<S: Upkeep + Pending>(
    State(app): State<Arc<App<S>>>,
    Query(query): Query<MessageQuery>,
    Query(notice): Query<Notice>,
) -> Result<Page, Problem> {
    let inbox = app.inbox_for(&query.group)?;
    let found = find(&app, &inbox, &query.id).await?;
    let here = link("message", &[("group", &query.group), ("id", &query.id)]);
    let (title, details) = match &found {
        Some(Found::Pending(message)) => {
            let blocked = blocked::blocked_key_for(&inbox, message).await?;
            (
                display_name(message),
                pending(message, blocked.as_ref(), &here, app.options.mode),
            )
        }
        Some(Found::Processed(record)) => (short(&query.id), processed(record)),
        None => {
            let reasons = not_found_reasons(MessageId::new(&query.id)?);
            (
                short(&query.id),
                html! { p { "The group has no record of this message." } (reasons) },
            )
        }
    };
    let content = html! {
        p.parent { a href=(link("group", &[("name", &query.group)])) { (query.group) } }
        h1 { (title) }
        (details)
    };
    let mut page = Page::new(title, content);
    if found.is_none() {
        page.status = StatusCode::NOT_FOUND;
        page.search = query.id;
    }
    page.notice = notice.text(&app, &inbox, &here).await?;
    Ok(page)
}

/// Renders the likely reasons why an id was not found.
pub(crate) fn not_found_reasons(id: MessageId) -> Markup {
    html! {
        p { "Check the spelling and capitalization. If the id is right, the reason may be:" }
        ul {
            li { "The broker has not delivered it yet, or a consumer is processing it for the first time right now." }
            li { "It was processed so long ago that its record is purged." }
            li { "It belongs to another group, or to another database." }
            li { "The consumer uses another field of the message as its id." }
            li { "Its id has several parts: " (input::CLOUD_EVENT_HINT) "." }
            li { "Its id is ordered: " (input::ORDERED_ID_HINT) "." }
            li { "It is an idempotency key: " (input::HTTP_KEY_HINT) "." }
        }
        p.quiet { "In the database, this id is " code { (id) } "." }
    }
}

/// The words for how a message ended.
pub(crate) struct Ending {
    pub(crate) name: &'static str,
    explanation: &'static str,
    /// What happened at the record's time.
    event: &'static str,
}

impl Ending {
    pub(crate) const fn of(record: &Record) -> Self {
        let (name, explanation, event) = match record.resolution {
            Resolution::Ignored => (
                "Ignored",
                "The consumer ignores messages of this type, so no handler ran.",
                "Ignored",
            ),
            Resolution::Canceled => (
                "Canceled",
                "The application or an operator canceled it, so its handler never committed.",
                "Stored",
            ),
            Resolution::FailureHandled(_) => (
                "Failure handled",
                "It failed for good, and the consumer's failure handler ran instead. There is no dead letter to retry.",
                "Handled",
            ),
            _ => ("Processed", "The consumer has finished it.", "Processed"),
        };
        Self {
            name,
            explanation,
            event,
        }
    }
}

fn processed(record: &Record) -> Markup {
    let ending = Ending::of(record);
    html! {
        div.state.good[record.resolution == Resolution::Processed] {
            h2 { (ending.name) }
            p { (ending.explanation) " If the broker delivers it again, it is skipped." }
        }
        dl {
            @if let Some(at) = record.processed_at { dt { (ending.event) } dd { (absolute(at)) } }
            dt { "Id in the database" } dd { code { (record.key.id()) } }
            @if let Some(fingerprint) = record.fingerprint { dt { "Fingerprint" } dd { code { (fingerprint) } } }
        }
        (history(record.resolution.failures()))
    }
}

/// Renders a message's first failed attempt and its latest ones.
fn history(failures: &[FailedAttempt]) -> Markup {
    html! {
        @if !failures.is_empty() {
            h2 { "Failed attempts" }
            ul.rows {
                @for failed in failures {
                    li {
                        div {
                            "Attempt " (failed.attempt) " " span.quiet { (absolute(failed.at)) }
                            p.error { (failed.error) }
                        }
                    }
                }
            }
        }
    }
}

fn pending(pending: &PendingMessage, blocked: Option<&BlockedKey>, here: &str, mode: Mode) -> Markup {
    let message = &pending.message;
    let original = pending.original_payload();
    let is_shown = |name| original.is_none() || name != PendingMessage::ORIGINAL_PAYLOAD_HEADER;
    let headers: Vec<_> = message.headers.iter().filter(|(name, _)| is_shown(*name)).collect();
    html! {
        div.state.bad[pending.state == PendingState::Dead] {
            (state(pending))
            (progress(pending))
            @if let Some(blocked) = blocked { (blocked::summary(blocked)) } @else { (blocked::blocking_notice(pending)) }
            @if mode == Mode::ReadWrite {
                div.buttons {
                    (message_buttons(pending, here))
                    @if PendingChange::Retry.applies_to(pending) && !pending.may_have_effects() {
                        a.button href=(message_url(pending, "repair")) { "Correct the payload…" }
                    }
                }
            }
        }
        @if !pending.error.is_empty() {
            h2 { "Last error" }
            pre.error { (shown_error(&pending.error)) }
        }
        (history(&pending.failures()))
        @if pending.state != PendingState::Leased { (content("Payload", &message.payload, &message_url(pending, "payload"))) }
        @if let Some(original) = original { (content("Original payload", original, &message_url(pending, "original"))) }
        h2 { "Details" }
        dl {
            dt { "Attempts" }
            dd {
                @if message.attempt > 0 { (message.attempt) }
                @else if pending.error.is_empty() { "None yet" }
                @else { "None counted. The count starts again when an operator retries a message." }
            }
            @if !message.subject.is_empty() { dt { "Subject" } dd { (input::exact_subject(&message.subject)) } }
            @if pending.priority() != Priority::Normal { dt { "Priority" } dd { (pending.priority().as_str()) } }
            @if let Some(source) = pending.source() { dt { "Source" } dd { (source) } }
            @if !message.origin.is_empty() { dt { "Position at the broker" } dd { (message.origin) } }
            @if let Some(key) = &pending.ordering_key { dt { "Ordering key" } dd { (key) } }
            @if let Some(at) = message.published_at { dt { "Published" } dd { (absolute(at)) } }
            @if let Some(at) = pending.dead_since() { dt { "Dead letter since" } dd { (absolute(at)) } }
            dt { "First failed or queued" } dd { (absolute(pending.created_at)) }
            dt { "Id in the database" } dd { code { (message.id) } }
        }
        @if !headers.is_empty() {
            h2 { "Headers" }
            div.headers {
                table {
                    thead { tr { th scope="col" { "Name" } th scope="col" { "Value" } } }
                    tbody {
                        @for (name, value) in headers {
                            tr { th scope="row" { (name) } td { (bytes_as_text(value)) } }
                        }
                    }
                }
            }
        }
    }
}

/// Renders what the step of a running message has last reported.
pub(crate) fn progress(pending: &PendingMessage) -> Markup {
    html! { @if let Some(text) = pending.progress() { p.example { "Progress: " (input::printable(&text)) } } }
}

fn state(pending: &PendingMessage) -> Markup {
    let after_attempts = match pending.message.attempt {
        0 => String::new(),
        attempts => format!(" after {}", count(attempts.into(), "attempt")),
    };
    let now = SystemTime::now();
    let at = pending.available_at.unwrap_or(now);
    match pending.state {
        PendingState::Dead => html! {
            h2 { "Dead letter" }
            p { "It failed" (after_attempts) ", and is not retried automatically." }
            @if pending.may_have_effects() {
                p {
                    "Its work may already be done. A retry would then do it twice, such as booking a payment again. "
                    "First check your application's data for the changes that the handler makes."
                }
            } @else if pending.is_poison() {
                p {
                    "The consumer cannot process this message, and a retry only helps after you fix the consumer or "
                    "the payload. Show it to the developers. If nobody needs it, discard it."
                }
            } @else {
                p {
                    "Fix the cause, then retry it. If you cannot fix it, ask the developers of the consumer. The message "
                    "stays here until somebody retries or discards it."
                }
            }
        },
        PendingState::Discarded => html! {
            h2 { "Discarded" }
            p {
                "Somebody discarded it " (relative(at)) ", and it was never processed. If the broker delivers it again, it is "
                "skipped. "
                @match pending.due_if_restored() {
                    Some(due) if due > now => { "If you restore it, it runs " (relative(due)) "." }
                    Some(_) => "If you restore it, it is a waiting message that is due immediately.",
                    None => "Restore it to make it a dead letter, or retry it.",
                }
            }
        },
        PendingState::Waiting if pending.is_scheduled() => html! {
            h2 { "Scheduled" }
            p { "It has never failed, and runs automatically " (relative(at)) "." }
        },
        PendingState::Waiting if at > now => html! {
            h2 { "Waiting" }
            p {
                "The next attempt starts " (relative(at))
                @if !after_attempts.is_empty() { "," (after_attempts) " so far" } "."
            }
        },
        PendingState::Waiting => due(pending, at),
        PendingState::Running if at > now => html! {
            h2 { "Running" }
            p { "A consumer is processing it. If that consumer has crashed, another one can take over " (relative(at)) "." }
        },
        PendingState::Running => html! {
            h2 { "Interrupted" }
            p { "The consumer that was processing it has stopped. The group's next free consumer retries it." }
        },
        PendingState::Leased if at > now => html! {
            h2 { "Leased" }
            p { "A consumer or " code { "inbox exec" } " works on it, and must renew its lease " (relative(at)) "." }
        },
        PendingState::Leased => html! {
            h2 { "Interrupted" }
            p {
                "The last attempt failed or was interrupted. The next one starts when the broker delivers the message again, "
                "or when somebody runs " code { "inbox exec" } " with this id again. A purge deletes this entry."
            }
        },
    }
}

/// Explains why a message that has been due since `at` has not started.
fn due(pending: &PendingMessage, at: SystemTime) -> Markup {
    html! {
        @if let Some(reason) = pending.skip_reason() {
            h2 { "Waiting for a consumer that can run it" }
            p {
                "It needs " (reason) ". That is normal during a deployment. If it stays here, ask the developers to "
                (reason.advice()) "."
            }
        } @else if pending.is_throttled() {
            h2 { "Waiting for a limit" }
            p { "It starts when a consumer with its route is running, and the route's limits have room." }
        } @else {
            h2 { "Waiting for a consumer" }
            p {
                "It was due " (relative(at)) ". If it stays here, the group is paused, its consumers are busy or not "
                "running, or an earlier message with the same ordering key must be processed first."
            }
        }
    }
}

fn content(title: &str, payload: &[u8], file: &str) -> Markup {
    let shown = Preview::new(payload);
    html! {
        h2 { (title) }
        p.quiet {
            (shown.format) ", " (count(payload.len() as u64, "byte")) ". "
            @if shown.is_cut { "Only the beginning is shown. " }
            a href=(file) download { "Download" }
        }
        (shown.html)
    }
}

/// Shortens an overlong error text, as stored by older versions, for display. Keeps the end of the text, which holds
/// the root cause.
fn shown_error(error: &str) -> String {
    let (text, is_cut) = truncate(error);
    if is_cut { cut_error(error).into_owned() } else { text }
}
