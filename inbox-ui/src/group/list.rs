//! Renders the paginated list of messages that match the filter.

use std::time::{Duration, SystemTime};

use inbox_core::{
    Inbox, Message, MessageId, Pending, PendingChange, PendingFilter, PendingMessage, PendingState, Priority, Result,
    from_ticks, input, to_ticks,
};
use maud::{Markup, html};

use super::view::{Total, View};
use crate::blocked;
use crate::change::{buttons, message_buttons, selection_buttons};
use crate::filter::Filter;
use crate::html::{count, relative, short};
use crate::message::progress;
use crate::names::{display_name, link_to};
use crate::patience::with_long_timeout;
use crate::tab::Tab;

/// The number of messages on a page.
const PAGE_SIZE: u16 = 50;

/// One page of the matching messages. Unlike the counts, it is never cached.
pub(super) struct Listing {
    messages: Vec<PendingMessage>,
    is_first: bool,
    has_more: bool,
}

impl Listing {
    pub(super) async fn load<S: Pending>(inbox: &Inbox<S>, view: &View, filter: &PendingFilter) -> Result<Self> {
        let after = view.after.as_deref().and_then(|text| from_cursor(inbox, text));
        let mut messages = with_long_timeout(inbox.search(filter, after.as_ref(), (PAGE_SIZE + 1).into())).await?;
        let has_more = messages.len() > PAGE_SIZE.into();
        messages.truncate(PAGE_SIZE.into());
        Ok(Self {
            messages,
            is_first: after.is_none(),
            has_more,
        })
    }

    /// Corrects a total that was counted at another time, so that it does not contradict the list.
    pub(super) fn correct(&self, total: Total) -> Total {
        let listed = self.messages.len() as u64 + u64::from(self.has_more);
        if self.is_first && !self.has_more || total.count < listed {
            Total {
                count: listed,
                is_upper_bound: false,
            }
        } else {
            total
        }
    }
}

pub(super) fn section(listing: &Listing, view: &View, total: Total) -> Markup {
    let (messages, has_more) = (&listing.messages, listing.has_more);
    let (here, is_filtered) = (view.link(), view.filter.is_search() || view.filter.error.is_some());
    let title = count(total.count, if is_filtered { "matching message" } else { "message" });
    let title = if total.is_upper_bound {
        format!("At most {title}")
    } else {
        title
    };
    html! {
        section #messages {
            div.heading {
                h2 { (title) }
                @if is_filtered { a href=(view.first_page(&Filter::default().with_tab(view.tab))) { "Clear the filter" } }
                @if total.count > 0 {
                    a #subjects href=(view.filter.link("subjects", &[("group", &view.group)])) { "Count by subject" }
                    a #export href=(view.filter.link("export", &[("group", &view.group)])) { "Export all" }
                }
                @if total.count > 1 && view.has_buttons() {
                    (buttons(&view.target(view.filter.clone()), view.tab.state(), " all", &title, false))
                }
            }
            @if messages.is_empty() {
                p #empty .quiet {
                    @if !listing.is_first { "No messages are left on this page. Go to the first page." }
                    @else if let Some(hint) = input::wildcard_hint(view.filter.subject.trim()) {
                        "Check the filter: " (hint) "."
                    }
                    @else if is_filtered { "Nothing in this tab matches." }
                    @else { (empty_text(view.tab)) }
                }
            }
            ul.rows.messages {
                @if view.has_buttons() && !messages.is_empty() && PendingChange::Retry.starts_from(view.tab.state()) {
                    li #selection {
                        div { label.scripted { input #page type="checkbox"; span.quiet { "Select this page" } } }
                        (selection_buttons(&view.group, view.tab, &here))
                    }
                }
                @for message in messages { (row(message, view, &here)) }
            }
            @if view.after.is_some() || has_more {
                nav.pages aria-label="Pages" {
                    @if view.after.is_some() { a href=(view.first_page(&view.filter)) { "First page" } }
                    @if let Some(last) = messages.last().filter(|_| has_more) {
                        a rel="next" href=(view.page_after(&to_cursor(last))) { "Next page" }
                    }
                }
            }
        }
    }
}

const fn empty_text(tab: Tab) -> &'static str {
    match tab.state() {
        _ if matches!(tab, Tab::Scheduled) => "No messages are scheduled for later.",
        PendingState::Dead => "No dead letters.",
        PendingState::Discarded => "No messages are discarded.",
        PendingState::Waiting => "No messages wait for a retry.",
        PendingState::Running => {
            "No jobs or retries are running. First attempts of messages from a broker are not listed here."
        }
        PendingState::Leased => "No messages are leased.",
    }
}

fn row(message: &PendingMessage, view: &View, here: &str) -> Markup {
    let next = message.available_at.filter(|_| message.state == PendingState::Waiting);
    let has_other_reason = message.state == PendingState::Running
        || message.is_scheduled()
        || message.is_throttled()
        || message.is_skipped();
    html! {
        li id={ "message-" (message.message.id) } {
            @if view.has_buttons() && PendingChange::Retry.applies_to(message) {
                // Turn `autocomplete` off. Otherwise, after a reload, the browser could restore the checkmark onto a
                // different message that has moved into this row.
                input type="checkbox" form="selected" name="message" value=(message.message.id) autocomplete="off"
                    aria-label={ "Select " (display_name(message)) };
            }
            div {
                (link_to(message)) " "
                span.quiet {
                    @if !message.message.subject.is_empty() { (input::exact_subject(&short(&message.message.subject))) ", " }
                    @if message.priority() != Priority::Normal { (message.priority().as_str()) " priority, " }
                    (relative(message.created_at))
                    @if message.message.attempt > 0 { ", " (count(message.message.attempt.into(), "attempt")) }
                    @if let Some(next) = next {
                        @if next > SystemTime::now() { ", runs " (relative(next)) }
                        @else if let Some(reason) = message.skip_reason() { ", waits for " (short(&reason.to_string())) }
                        @else if message.is_throttled() { ", waits for a limit" }
                        @else { ", due now" }
                    }
                }
                (progress(message))
                @if let Some(error) = message.error.lines().next() {
                    p.error { (short(error)) }
                } @else if let Some(key) = message.ordering_key.as_ref().filter(|_| !has_other_reason) {
                    p { "Waits for earlier messages with the ordering key " (short(key)) }
                }
                (blocked::blocking_notice(message))
            }
            @if view.has_buttons() { (message_buttons(message, here)) }
        }
    }
}

/// Encodes a message's sort key (creation time and id) as a pagination cursor.
fn to_cursor(message: &PendingMessage) -> String {
    let time = to_ticks(message.created_at, Duration::from_nanos(1));
    format!("{time}.{}", message.message.id)
}

/// Decodes a cursor from [`to_cursor`] into a placeholder message with only the fields that [`Inbox::search`] needs.
fn from_cursor<S: Pending>(inbox: &Inbox<S>, text: &str) -> Option<PendingMessage> {
    let (time, id) = text.split_once('.')?;
    let message = Message::new(MessageId::new(id).ok()?, []);
    let mut message = PendingMessage::new(inbox.group().clone(), message, PendingState::Dead);
    message.created_at = from_ticks(time.parse().ok()?, Duration::from_nanos(1))?;
    Some(message)
}
