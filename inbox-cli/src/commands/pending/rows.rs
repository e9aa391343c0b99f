//! Formats pending messages as table rows and as JSON.

use std::time::SystemTime;

use inbox::input::{exact_subject, short};
use inbox::store::internal::cut_error;
use inbox::{PendingMessage, PendingState, Priority};
use serde::Serialize;

use crate::session::display_id;
use crate::text::{age, clean, duration, fit_to_terminal, hide_if_empty, table, time};

pub(super) const HEADINGS: [&str; 9] = [
    "ID", "GROUP", "STATE", "PRIORITY", "AGE", "NEXT", "SUBJECT", "PROGRESS", "ERROR",
];

/// The `--json` representation of a pending message.
#[derive(Serialize)]
pub(crate) struct Json<'a> {
    id: String,
    /// The producer's original id, if it is known.
    message_id: Option<&'a str>,
    group: &'a str,
    state: &'a str,
    is_scheduled: bool,
    blocks_key: bool,
    waits_for: Option<WaitsFor>,
    priority: &'a str,
    progress: Option<String>,
    attempts: u32,
    error: &'a str,
    subject: &'a str,
    available_at: Option<String>,
    created_at: String,
}

impl<'a> From<&'a PendingMessage> for Json<'a> {
    fn from(pending: &'a PendingMessage) -> Self {
        let message = &pending.message;
        Self {
            id: message.id.to_string(),
            message_id: Some(message.original_id.as_str()).filter(|id| !id.is_empty()),
            group: pending.group.as_str(),
            state: pending.state.as_str(),
            is_scheduled: pending.is_scheduled(),
            blocks_key: blocks_key(pending),
            waits_for: WaitsFor::of(pending),
            priority: pending.priority().as_str(),
            progress: pending.progress(),
            attempts: message.attempt,
            error: &pending.error,
            subject: &message.subject,
            available_at: pending.available_at.map(time),
            created_at: time(pending.created_at),
        }
    }
}

/// Why a message that is due has not started, if a consumer has recorded a reason.
#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "lowercase")]
enum WaitsFor {
    /// Its route's rate limit or concurrency limit.
    Limit,
    /// A consumer that has a route for it, and reads its source.
    Consumer,
}

impl WaitsFor {
    fn of(pending: &PendingMessage) -> Option<Self> {
        if !is_due(pending) {
            None
        } else if pending.is_skipped() {
            Some(Self::Consumer)
        } else {
            pending.is_throttled().then_some(Self::Limit)
        }
    }
}

/// Returns whether `available_at` has passed. For a waiting message, this means that the next attempt is due. For a
/// message that is being processed, it means that the lease has expired.
pub(crate) fn is_due(pending: &PendingMessage) -> bool {
    pending.available_at.is_none_or(|until| until <= SystemTime::now())
}

/// Returns whether the message is a dead letter that blocks later messages with the same ordering key.
pub(crate) fn blocks_key(message: &PendingMessage) -> bool {
    message.state == PendingState::Dead && message.blocks_key
}

/// Returns a hint on how to unblock an ordering key if any of the messages is a blocking dead letter, and otherwise an
/// empty string.
pub(super) fn blocking_hint<'m>(mut messages: impl Iterator<Item = &'m PendingMessage>) -> &'static str {
    if messages.any(blocks_key) {
        "A blocking dead letter holds back its ordering key until you retry, repair or discard it.\n"
    } else {
        ""
    }
}

pub(super) fn table_of(messages: &[PendingMessage]) -> String {
    let mut rows = vec![HEADINGS.map(str::to_owned).to_vec()];
    rows.extend(messages.iter().map(row));
    hide_unused(&mut rows, &["SUBJECT", "NEXT", "PRIORITY", "PROGRESS"]);
    fit_to_terminal(&table(&rows)) + blocking_hint(messages.iter())
}

/// Removes the columns with these `headings` if no message has a value for them. The normal priority counts as none.
pub(super) fn hide_unused(rows: &mut [Vec<String>], headings: &[&str]) {
    for &heading in headings {
        let unused = if heading == "PRIORITY" {
            Priority::Normal.as_str()
        } else {
            "-"
        };
        if let Some(column) = rows[0].iter().position(|cell| cell == heading) {
            hide_if_empty(rows, column, unused);
        }
    }
}

/// Formats a subject so that the user can copy it into `--subject`, unless it is empty or very long.
pub(super) fn subject_cell(subject: &str) -> String {
    match subject {
        "" => "-".into(),
        subject => exact_subject(&short(subject)),
    }
}

pub(super) fn row(message: &PendingMessage) -> Vec<String> {
    let next = match message.available_at {
        Some(at) if message.state == PendingState::Waiting => at
            .duration_since(SystemTime::now())
            .map_or_else(|_| "now".into(), duration),
        _ => "-".into(),
    };
    vec![
        display_id(message),
        clean(message.group.as_str()),
        match WaitsFor::of(message) {
            Some(WaitsFor::Limit) => "waiting, throttled",
            Some(WaitsFor::Consumer) => "waiting, no consumer",
            None if blocks_key(message) => "dead, blocking",
            None if message.is_scheduled() => "scheduled",
            None => message.state.as_str(),
        }
        .into(),
        message.priority().as_str().into(),
        age(message.created_at),
        next,
        subject_cell(&message.message.subject),
        message.progress().map_or_else(|| "-".into(), |text| clean(&text)),
        clean(&cut_error(&problem(message))),
    ]
}

/// Returns what keeps a message from finishing now. The error of a skipped message belongs to an earlier attempt.
fn problem(message: &PendingMessage) -> String {
    match message.skip_reason() {
        Some(reason) => format!("needs {reason}"),
        None => message.error.lines().next().unwrap_or_default().into(),
    }
}
