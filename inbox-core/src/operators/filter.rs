//! [`PendingFilter`]. Filters are evaluated here rather than in the stores, so that they behave the same on every
//! store.

use std::borrow::Cow;
use std::ops::Range;
use std::time::SystemTime;

use crate::input::{matches_subject_filter, printable, unescaped};
use crate::reading::unmarked;
use crate::store::stored_ordering_key;
use crate::store::types::{Lane, PendingMessage, PendingState, Priority};

/// Selects pending messages to list, count, change or export. A message must meet every condition that is set.
///
/// In string conditions, invisible characters can also be written as [escape sequences](crate::input::printable).
///
/// ```
/// # use inbox_core::{Inbox, MemoryInbox, PendingChange, PendingFilter, PendingState};
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> inbox_core::Result<()> {
/// # let inbox = Inbox::new(MemoryInbox::new(), "billing")?;
/// let filter = PendingFilter::new().state(PendingState::Dead).text("A-1042");
/// let selection = inbox.select(&filter).await?;
/// println!("retrying {} messages", selection.len());
/// inbox.apply(PendingChange::Retry, &selection, |_| {}).await?;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct PendingFilter {
    /// Matches messages in any of these states. If empty, matches every state.
    pub states: Vec<PendingState>,
    /// Matches only messages that are (`true`) or are not (`false`) [scheduled](PendingMessage::is_scheduled) for
    /// later.
    pub scheduled: Option<bool>,
    /// Matches only messages that do (`true`) or do not (`false`) [wait for a consumer](PendingMessage::skip_reason)
    /// that can run them.
    pub skipped: Option<bool>,
    /// Matches messages with exactly this [producer-assigned id](crate::Message::original_id). Several messages can
    /// match, because CloudEvents from different sources can share an id.
    pub original_id: Option<String>,
    /// Matches messages whose error has exactly this [pattern](PendingMessage::error_pattern): the error's first line,
    /// with values such as ids replaced by `*`.
    pub error_group: Option<String>,
    /// Matches messages whose error contains this text. The text can also be a whole [error
    /// pattern](PendingMessage::error_pattern), in which values such as ids are replaced by `*`.
    pub error: Option<String>,
    /// Matches messages whose subject matches this pattern. As in a route, `*` matches exactly one dot-separated
    /// segment, and a trailing `>` matches one or more. The segments `\*` and `\>` match the characters themselves.
    ///
    /// To select by a subject that you read from a message, pass it through
    /// [`exact_subject`](crate::input::exact_subject).
    pub subject: Option<String>,
    /// Matches messages with exactly this ordering key.
    pub ordering_key: Option<String>,
    /// Matches messages with this [priority](PendingMessage::priority). All messages from a broker are
    /// [`Normal`](Priority::Normal).
    pub priority: Option<Priority>,
    /// Matches jobs that were enqueued with exactly this [fairness key](crate::NewMessage::fairness_key). Stores keep
    /// only the key's hash, so there is no search for a part of it.
    pub tenant: Option<String>,
    /// Matches messages [created](PendingMessage::created_at) at or after this time.
    pub since: Option<SystemTime>,
    /// Matches messages created before this time.
    pub until: Option<SystemTime>,
    /// Matches waiting messages that are due before this time, by the store's clock.
    pub due_before: Option<SystemTime>,
    /// Matches messages discarded within this period, by the store's clock.
    pub discarded_at: Option<Range<SystemTime>>,
    /// Matches messages whose id, error or payload contains this text, ignoring case. There are no wildcards or other
    /// special characters.
    pub text: Option<String>,
}

impl PendingFilter {
    /// Creates a filter that all pending messages match.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a state to [`states`](Self::states).
    #[must_use]
    pub fn state(mut self, state: PendingState) -> Self {
        self.states.push(state);
        self
    }

    /// Sets [`scheduled`](field@Self::scheduled).
    #[must_use]
    pub const fn scheduled(mut self, is_scheduled: bool) -> Self {
        self.scheduled = Some(is_scheduled);
        self
    }

    /// Sets [`skipped`](field@Self::skipped).
    #[must_use]
    pub const fn skipped(mut self, is_skipped: bool) -> Self {
        self.skipped = Some(is_skipped);
        self
    }

    /// Sets [`original_id`](field@Self::original_id).
    #[must_use]
    pub fn original_id(mut self, original_id: impl Into<String>) -> Self {
        self.original_id = Some(original_id.into());
        self
    }

    /// Sets [`error_group`](field@Self::error_group).
    #[must_use]
    pub fn error_group(mut self, error_group: impl Into<String>) -> Self {
        self.error_group = Some(error_group.into());
        self
    }

    /// Sets [`error`](field@Self::error).
    #[must_use]
    pub fn error(mut self, error: impl Into<String>) -> Self {
        self.error = Some(error.into());
        self
    }

    /// Sets [`subject`](field@Self::subject).
    #[must_use]
    pub fn subject(mut self, subject: impl Into<String>) -> Self {
        self.subject = Some(subject.into());
        self
    }

    /// Sets [`ordering_key`](field@Self::ordering_key).
    #[must_use]
    pub fn ordering_key(mut self, ordering_key: impl Into<String>) -> Self {
        self.ordering_key = Some(ordering_key.into());
        self
    }

    /// Sets [`priority`](field@Self::priority).
    #[must_use]
    pub const fn priority(mut self, priority: Priority) -> Self {
        self.priority = Some(priority);
        self
    }

    /// Sets [`tenant`](field@Self::tenant).
    #[must_use]
    pub fn tenant(mut self, fairness_key: impl Into<String>) -> Self {
        self.tenant = Some(fairness_key.into());
        self
    }

    /// Sets [`since`](field@Self::since).
    #[must_use]
    pub fn since(mut self, since: SystemTime) -> Self {
        self.since = Some(since);
        self
    }

    /// Sets [`until`](field@Self::until).
    #[must_use]
    pub fn until(mut self, until: SystemTime) -> Self {
        self.until = Some(until);
        self
    }

    /// Sets [`due_before`](field@Self::due_before).
    #[must_use]
    pub fn due_before(mut self, time: SystemTime) -> Self {
        self.due_before = Some(time);
        self
    }

    /// Sets [`text`](field@Self::text).
    #[must_use]
    pub fn text(mut self, text: impl Into<String>) -> Self {
        self.text = Some(text.into());
        self
    }

    /// Returns whether a message meets all conditions. `pending` must include its payload for a text search to be
    /// complete.
    pub fn matches(&self, pending: &PendingMessage) -> bool {
        self.matches_summary(pending) && self.matches_text(pending)
    }

    /// Checks every condition except `text`, the only one that needs the payload.
    pub(super) fn matches_summary(&self, pending: &PendingMessage) -> bool {
        let has_key = |key| {
            let stored = pending.ordering_key.as_deref().map(stored_ordering_key);
            interpretations(key).any(|key| stored == Some(stored_ordering_key(&key)))
        };
        let has_subject = |subject| matches_subject_filter(subject, &pending.message.subject);
        let has_id = |id| interpretations(id).any(|id| id == pending.message.original_id);
        // The lane names the tenant only while the job is due, and in an outbox that part can name a destination.
        let has_tenant = |key| pending.read_notes().tenant == Some(Lane::tenant_of(key));
        let is_in_group = |group| pattern(pending) == printable(group);
        let was_discarded = |period: &Range<SystemTime>| {
            pending.state == PendingState::Discarded && pending.available_at.is_some_and(|at| period.contains(&at))
        };
        let is_due_before =
            |time| pending.state == PendingState::Waiting && pending.available_at.is_some_and(|due| due < time);
        (self.states.is_empty() || self.states.contains(&pending.state))
            && self.scheduled.is_none_or(|wanted| wanted == pending.is_scheduled())
            && self.skipped.is_none_or(|wanted| wanted == pending.is_skipped())
            && self.original_id.as_deref().is_none_or(has_id)
            && self.since.is_none_or(|since| pending.created_at >= since)
            && self.until.is_none_or(|until| pending.created_at < until)
            && self.due_before.is_none_or(is_due_before)
            && self.discarded_at.as_ref().is_none_or(was_discarded)
            && self.subject.as_deref().is_none_or(has_subject)
            && self.ordering_key.as_deref().is_none_or(has_key)
            && self.priority.is_none_or(|wanted| wanted == pending.priority())
            && self.tenant.as_deref().is_none_or(has_tenant)
            && self.error_group.as_deref().is_none_or(is_in_group)
            && self.error.as_deref().is_none_or(|text| has_error(pending, text))
    }

    pub(super) fn matches_text(&self, PendingMessage { message, error, .. }: &PendingMessage) -> bool {
        let Some(text) = self.text.as_deref() else {
            return true;
        };
        // Compare in uppercase, because lowercasing depends on the neighboring letters (as with the Greek final sigma),
        // which can break a substring match.
        let texts: Vec<String> = interpretations(text).map(|text| text.to_uppercase()).collect();
        let is_in = |field: &str| {
            let field = field.to_uppercase();
            texts.iter().any(|text| field.contains(text.as_str()))
        };
        let payload = unmarked(&message.payload);
        is_in(&message.original_id)
            || is_in(error)
            || is_in(&String::from_utf8_lossy(&payload))
            || without_escapes(&payload).is_some_and(|json| is_in(&json))
            // Match the message's UUID only in full. A short search term, such as an order number, could occur in a
            // hashed UUID by chance.
            || text.parse() == Ok(message.id.as_uuid())
    }

    /// Returns the filter's state if it has exactly one, in which case the store can filter by state itself.
    pub(super) fn only_state(&self) -> Option<PendingState> {
        match self.states[..] {
            [state] => Some(state),
            _ => None,
        }
    }
}

/// Returns whether the message's error contains `text`, or equals `text` once values such as ids are replaced by `*`.
///
/// Operators copy `text` from output in which invisible characters are escaped, so we compare the escaped forms.
fn has_error(pending: &PendingMessage, text: &str) -> bool {
    let text = printable(text);
    printable(&pending.error).contains(&text) || pattern(pending).trim() == text
}

fn pattern(pending: &PendingMessage) -> String {
    printable(&pending.error_pattern())
}

/// Returns the one or two strings that an operator's input can mean.
///
/// Our tools print invisible characters as escapes, such as `\u001b`. A pasted escape can therefore mean either that
/// literal text or the invisible character.
fn interpretations(text: &str) -> impl Iterator<Item = Cow<'_, str>> {
    let plain = Some(unescaped(text)).filter(|plain| plain != text);
    std::iter::once(text.into()).chain(plain)
}

/// Reserializes a JSON payload without the optional escapes that some producers emit, such as `\u00fc` and `\/`, so
/// that a search finds the plain characters.
fn without_escapes(payload: &[u8]) -> Option<String> {
    if !payload.contains(&b'\\') {
        return None;
    }
    Some(serde_json::from_slice::<serde_json::Value>(payload).ok()?.to_string())
}
