//! `inbox show`

use std::borrow::Cow;
use std::io::{IsTerminal, stdout};
use std::time::SystemTime;

use inbox::input::exact_subject;
use inbox::ui::PayloadText;
use inbox::{
    BlockedKey, FailedAttempt, Inbox, Key, MessageId, PendingMessage, PendingState, Priority, Record, Resolution,
};
use serde_json::{Value, json};

use crate::args::{Id, Show};
use crate::commands::pause;
use crate::commands::pending::{self, blocks_key, is_due};
use crate::failure::{Failure, Result};
use crate::session::{Session, Store, display_id, id_in_group, print, print_json};
use crate::suggest::Suggester;
use crate::text::{age, clean, clean_lines, count, echo, time};

/// The status of a message in one consumer group.
struct Found {
    key: Key,
    /// Only set if the message has ended.
    record: Option<Record>,
    pending: Option<PendingMessage>,
    /// The state of the message's ordering key, if the message blocks later messages or waits for an earlier one.
    blocked: Option<BlockedKey>,
    /// When the group was paused. Only set if the message is waiting.
    paused_since: Option<SystemTime>,
}

pub(crate) async fn show<S: Store>(session: &Session<S>, options: &Show) -> Result<()> {
    let id = &session.resolve_or_search(&options.message.id).await?;
    let mut found = Vec::new();
    for inbox in session.inboxes().await? {
        found.extend(find(&inbox, id_in_group(&inbox, id).await?).await?);
    }
    if found.is_empty() {
        return Err(session.unknown_message(id).await?);
    }
    if options.payload {
        return print_payload(id, found.iter().filter_map(Found::payload).collect());
    }
    if options.original_payload {
        return print_payload(id, found.iter().filter_map(Found::original_payload).collect());
    }
    if session.json {
        return found.iter().try_for_each(|found| print_json(&found.json(id)));
    }
    print(text(&found, &session.suggest))
}

/// Formats the message's status in each group, followed by its metadata and payload.
fn text(found: &[Found], suggest: &Suggester) -> String {
    let pending = || found.iter().filter_map(|found| found.pending.as_ref());
    let is_ambiguous = pending().count() > 1;
    let mut text: String = found.iter().map(|found| found.text(is_ambiguous, suggest)).collect();
    // Groups usually store identical messages, so remove the duplicates.
    let mut messages: Vec<String> = pending().filter_map(message).collect();
    messages.dedup();
    for message in messages {
        text = text + "\n" + &message;
    }
    text
}

async fn find<S: Store>(inbox: &Inbox<S>, id: MessageId) -> Result<Option<Found>> {
    let key = inbox.key(id);
    let status = inbox.status(id).await?;
    let (record, pending) = (status.record().cloned(), status.pending().cloned());
    let is_queued = |pending: &&PendingMessage| {
        matches!(pending.state, PendingState::Waiting | PendingState::Running) || blocks_key(pending)
    };
    let blocked = match pending
        .as_ref()
        .filter(is_queued)
        .map(|pending| pending.ordering_key.as_deref())
    {
        Some(key @ Some(_)) => inbox.blocked(key, 1).await?.pop(),
        _ => None,
    };
    let paused_since = match pending.as_ref().map(|pending| pending.state) {
        // Ignore errors: a database user who can read messages may lack the privilege to read the pause state.
        Some(PendingState::Waiting) => inbox.paused_since().await.unwrap_or_default(),
        _ => None,
    };
    Ok((pending.is_some() || record.is_some()).then_some(Found {
        key,
        record,
        pending,
        blocked,
        paused_since,
    }))
}

fn print_payload(id: &Id, mut payloads: Vec<&[u8]>) -> Result<()> {
    payloads.dedup();
    match payloads[..] {
        [] => Err(Failure::not_found(format!(
            "the payload of {} is not stored, because the message is no longer pending",
            echo(&id.text)
        ))),
        [payload] if stdout().is_terminal() && !is_printable(payload) => Err(Failure::usage(
            "the payload contains invisible characters, which could confuse the terminal; write it to a file with `> FILE`",
        )),
        [payload] => print(payload),
        _ => Err(Failure::usage(
            "the payload differs between groups; choose one with --group",
        )),
    }
}

fn is_printable(payload: &[u8]) -> bool {
    std::str::from_utf8(payload).is_ok_and(|text| clean_lines(text) == text)
}

impl Found {
    /// The payload, if the inbox stores it.
    fn payload(&self) -> Option<&[u8]> {
        let pending = self
            .pending
            .as_ref()
            .filter(|pending| pending.state != PendingState::Leased)?;
        Some(&pending.message.payload)
    }

    fn original_payload(&self) -> Option<&[u8]> {
        self.pending.as_ref()?.original_payload().or(self.payload())
    }

    /// The earlier message with the same ordering key that this message is waiting for.
    fn blocker(&self) -> Option<&PendingMessage> {
        let first = &self.blocked.as_ref()?.first;
        (first.message.id != self.key.id()).then_some(first)
    }

    fn processed_at(&self) -> Option<SystemTime> {
        self.record.as_ref()?.processed_at
    }

    fn resolution(&self) -> &Resolution {
        self.record
            .as_ref()
            .map_or(&Resolution::Processed, |record| &record.resolution)
    }

    fn json(&self, id: &Id) -> Value {
        let Some(pending) = &self.pending else {
            return json!({
                "id": self.key.id().to_string(), "message_id": id.text, "group": self.key.group().as_str(),
                "state": "done", "processed_at": self.processed_at().map(time),
                "resolution": self.resolution().as_str(), "failures": history_json(self.resolution().failures()),
            });
        };
        let message = &pending.message;
        let mut json = json!(pending::Json::from(pending));
        json["failures"] = history_json(&pending.failures());
        json["source"] = json!(pending.source());
        json["origin"] = json!(message.origin);
        json["published_at"] = json!(message.published_at.map(time));
        json["headers"] = json!(headers(pending).collect::<Vec<_>>());
        json["payload"] = json!(self.payload().and_then(|payload| std::str::from_utf8(payload).ok()));
        json["payload_bytes"] = json!(self.payload().map(<[u8]>::len));
        json["ordering_key"] = json!(pending.ordering_key);
        json["blocked_by"] = json!(self.blocker().map(|first| first.message.id.to_string()));
        json["is_repaired"] = json!(pending.original_payload().is_some());
        json
    }

    /// Formats the message's status in this group, with suggested next steps. `is_ambiguous` means that the message is
    /// pending in several groups, so suggested commands need `--group`.
    fn text(&self, is_ambiguous: bool, suggest: &Suggester) -> String {
        let group = clean(self.key.group().as_str());
        let Some(pending) = &self.pending else {
            let at = self
                .processed_at()
                .map(|at| format!(" at {} ({} ago)", time(at), age(at)));
            let ended = match (self.resolution(), at) {
                // A cancellation does not change the record's time.
                (Resolution::Canceled, Some(at)) => format!("canceled; it was stored{at}"),
                (resolution, at) => ending(resolution).to_owned() + &at.unwrap_or_default(),
            };
            // Print the UUID too, so that the user can search the application's logs for it. An application that
            // computes its own ids (`IdSource::from_fn`) logs only the UUID.
            return format!("{group}: {ended}\n")
                + &history(self.resolution().failures())
                + &field("id", &self.key.id().to_string());
        };
        let state = self.blocker().map_or_else(
            || state(pending),
            |first| format!("waiting for the earlier message {}", display_id(first)),
        );
        let mut text = format!("{group}: {state}\n") + &field("progress", &pending.progress().unwrap_or_default());
        text += &lines("error", &pending.error);
        text += &history(&pending.failures());
        if let Some(BlockedKey { first, behind, .. }) = &self.blocked {
            text += &field(
                "order",
                &format!(
                    "{} blocks {} with its key",
                    display_id(first),
                    count(*behind, "message")
                ),
            );
        }
        if blocks_key(pending) {
            text += &field(
                "blocking",
                "its ordering key waits until you retry, repair or discard this message",
            );
        } else if let Some(first) = self.blocker().filter(|first| blocks_key(first)) {
            let command = suggest.in_group(self.key.group(), &format!("show {}", display_id(first)));
            text += &field(
                "blocked",
                &format!("by a dead letter, until you retry, repair or discard it: {command}"),
            );
        }
        if let Some(since) = self.paused_since {
            text += &field("group", &pause::describe(since));
        }
        if pending.may_have_effects() {
            return text + &field("warning", "a retry could repeat an effect; ask the developers");
        }
        let command = |verb: &str, more: &str| {
            let arguments = format!("pending {verb} {}{more}", display_id(pending));
            if is_ambiguous {
                suggest.in_group(self.key.group(), &arguments)
            } else {
                suggest.command(&arguments)
            }
        };
        text + &match pending.state {
            PendingState::Dead if pending.is_poison() => {
                let retry = format!("only after you fix the consumer: {}", command("retry", ""));
                field("try again", &retry) + &field("correct it", &command("repair", " --payload FILE"))
            }
            PendingState::Dead => field("try again", &command("retry", "")),
            PendingState::Waiting if !is_due(pending) && self.blocker().is_none() => field(
                if pending.is_scheduled() { "run early" } else { "try now" },
                &command("retry", ""),
            ),
            PendingState::Discarded => {
                let result = match pending.due_if_restored() {
                    Some(due) if due > SystemTime::now() => format!("the message waits until {}", time(due)),
                    Some(_) => "the message goes back to waiting, and is due immediately".into(),
                    None => "a dead letter; to run it instead, add --to waiting".into(),
                };
                field("undo this", &command("restore", "")) + &field("result", &result)
            }
            PendingState::Waiting | PendingState::Running | PendingState::Leased => String::new(),
        }
    }
}

/// Describes how a message ended.
const fn ending(resolution: &Resolution) -> &'static str {
    match resolution {
        Resolution::Ignored => "ignored",
        Resolution::Canceled => "canceled",
        Resolution::FailureHandled(_) => "failed, and ended in its failure handler",
        _ => "processed",
    }
}

/// Formats one line for each failed attempt.
fn history(failures: &[FailedAttempt]) -> String {
    let line = |failed: &FailedAttempt| {
        let error = clean(failed.error.lines().next().unwrap_or_default());
        format!("attempt {} at {}: {error}", failed.attempt, time(failed.at))
    };
    lines("history", &failures.iter().map(line).collect::<Vec<_>>().join("\n"))
}

fn history_json(failures: &[FailedAttempt]) -> Value {
    let entry =
        |failed: &FailedAttempt| json!({"attempt": failed.attempt, "at": time(failed.at), "error": failed.error});
    failures.iter().map(entry).collect()
}

/// The headers that the producer has set.
fn headers(pending: &PendingMessage) -> impl Iterator<Item = (&str, Cow<'_, str>)> {
    let headers = pending.message.headers.iter();
    let headers = headers.filter(|(name, _)| *name != PendingMessage::ORIGINAL_PAYLOAD_HEADER);
    headers.map(|(name, value)| (name, String::from_utf8_lossy(value)))
}

/// Formats the message's metadata and payload. Returns `None` in the `Leased` state, in which the store has only a lock
/// on the message, and the content is still at the broker.
fn message(pending: &PendingMessage) -> Option<String> {
    if pending.state == PendingState::Leased {
        return None;
    }
    let message = &pending.message;
    let priority = Some(pending.priority()).filter(|priority| *priority != Priority::Normal);
    let mut text = [
        field("message id", &message.original_id),
        field("id", &message.id.to_string()),
        field("subject", &exact_subject(&message.subject)),
        field("key", pending.ordering_key.as_deref().unwrap_or_default()),
        field("priority", priority.map(Priority::as_str).unwrap_or_default()),
        field("source", &pending.source().unwrap_or_default()),
        field("origin", &message.origin),
        field("published", &message.published_at.map(time).unwrap_or_default()),
    ]
    .concat();
    for (name, value) in headers(pending) {
        text += &field("header", &format!("{name}: {value}"));
    }
    if pending.original_payload().is_some() {
        text += &field("repaired", "--original-payload prints what the broker delivered");
    }
    let payload = PayloadText::new(&message.payload);
    let more = if payload.is_cut {
        "; this is the beginning, and --payload prints everything"
    } else {
        ""
    };
    let size = count(message.payload.len() as u64, "byte");
    text += &field("payload", &(size + more));
    Some(text + clean_lines(&payload.text).trim_end() + "\n")
}

/// Formats a heading and a single-line value as aligned columns. Returns an empty string if the value is empty.
fn field(heading: &str, value: &str) -> String {
    lines(heading, &clean(value))
}

/// Formats a heading and a multi-line value as aligned columns. Returns an empty string if the value is empty.
fn lines(heading: &str, value: &str) -> String {
    if value.is_empty() {
        return String::new();
    }
    let value = clean_lines(value).trim_end().replace('\n', "\n             ");
    format!("  {heading:10} {value}\n")
}

/// Describes the state of a message, as in "waiting for attempt 3".
fn state(pending: &PendingMessage) -> String {
    let (attempt, since) = (pending.message.attempt, pending.created_at);
    // Dead letters have no `available_at`.
    let until = pending.available_at.unwrap_or(since);
    let is_due = is_due(pending);
    match pending.state {
        PendingState::Waiting if is_due => match pending.skip_reason() {
            Some(reason) => clean(&format!("waiting for {reason}; {}", reason.advice())),
            None if pending.is_throttled() => "waiting for its route's rate limit or concurrency limit".into(),
            None => format!(
                "waiting for attempt {}, which was due {} ago; is a consumer of this group running?",
                attempt + 1,
                age(until)
            ),
        },
        PendingState::Waiting if pending.is_scheduled() => {
            format!("scheduled for {}, and has never failed", time(until))
        }
        PendingState::Waiting => format!("waiting for attempt {} at {}", attempt + 1, time(until)),
        // A running message's count may or may not include the current attempt, so we show no number.
        PendingState::Running if is_due => "interrupted, because its consumer stopped; it is due again now".into(),
        PendingState::Running => "running, or about to start".into(),
        PendingState::Leased if is_due => {
            let failed = if pending.error.is_empty() {
                "was interrupted"
            } else {
                "failed"
            };
            format!("attempt {attempt} {failed}; the next delivery, or the next `inbox exec`, tries again")
        }
        PendingState::Leased => format!("attempt {attempt} is running"),
        PendingState::Dead => {
            let attempts = count(attempt.into(), "attempt");
            match pending.dead_since() {
                Some(dead) => format!("dead letter since {} ({} ago), after {attempts}", time(dead), age(dead)),
                None => format!(
                    "dead letter after {attempts}; it was stored at {} ({} ago)",
                    time(since),
                    age(since)
                ),
            }
        }
        PendingState::Discarded => format!("discarded at {} ({} ago), never processed", time(until), age(until)),
    }
}
