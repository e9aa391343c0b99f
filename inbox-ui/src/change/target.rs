//! [`Target`], the messages that a button changes.

use axum::Form;
use axum::extract::{FromRequest, Request};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use inbox_core::{Inbox, MessageId, Pending, PendingState, Result, Selection, Snapshot};
use maud::{Markup, html};

use crate::app::App;
use crate::filter::Filter;
use crate::html::{hidden, link};
use crate::patience::with_long_timeout;
use crate::problem::Problem;

/// The most ids in one form.
pub(super) const MAX_IDS: usize = 1_000;

/// The messages to change, as the fields of a form.
#[derive(Clone, Default)]
pub(crate) struct Target {
    pub(crate) group: String,
    /// Changes only these messages, if they still have the filter's state.
    pub(crate) messages: Vec<String>,
    /// Changes all messages that match the filter. If it has no state, these are dead letters. Scheduled messages are
    /// left out, unless the filter asks for them.
    pub(crate) all: bool,
    pub(crate) filter: Filter,
    /// The messages that the page has counted. Any process can check this.
    pub(crate) shown: Option<Snapshot>,
    /// The number under which the process that asked for confirmation remembers these messages.
    pub(crate) confirmed: Option<u64>,
    /// Whether to retry messages whose effects may be stored.
    pub(crate) effects_checked: bool,
    /// The state to which a restore returns the messages, if the page knows it.
    pub(crate) discarded_from: Option<PendingState>,
    /// The page to return to.
    pub(crate) back: String,
}

impl Target {
    /// Reads a list of fields, because checkboxes repeat the name `message`.
    fn read(fields: Vec<(String, String)>) -> Result<Self, Problem> {
        let mut target = Self::default();
        for (name, value) in fields {
            match name.as_str() {
                "group" => target.group = value,
                "message" => target.messages.push(value),
                "all" => target.all = true,
                "shown" => target.shown = Some(value.parse()?),
                "confirmed" => target.confirmed = value.parse().ok(),
                "effects" => target.effects_checked = value == "checked",
                "to" => target.discarded_from = PendingState::from_name(&value),
                "back" => target.back = value,
                name => target.filter.set(name, value),
            }
        }
        let details = match target.messages.len() {
            0 if !target.all && target.filter.error.is_none() => {
                "the request does not say which messages to change".into()
            }
            0..=MAX_IDS => return Ok(target),
            _ => format!("the request names more than {MAX_IDS} messages"),
        };
        Err(Problem {
            status: StatusCode::BAD_REQUEST,
            title: "Nothing was changed".into(),
            details,
            advice: "Go back to the group, select messages, and press a button there.",
            live: false,
        })
    }

    /// Returns the fields of a form.
    pub(super) fn inputs(&self) -> Markup {
        html! {
            (hidden(&[("group", &self.group), ("back", &self.back)]))
            (hidden(&self.filter.fields()))
            @for id in &self.messages { (hidden(&[("message", id)])) }
            @if self.all { (hidden(&[("all", "matching")])) }
            @if let Some(shown) = self.shown { (hidden(&[("shown", &shown.to_string())])) }
            @if let Some(state) = self.discarded_from { (hidden(&[("to", state.as_str())])) }
            @if let Some(handle) = self.confirmed { (hidden(&[("confirmed", &handle.to_string())])) }
        }
    }

    /// Returns a link to the page with the button. It cannot lead to another website, whatever the form contains.
    pub(super) fn back(&self) -> String {
        let is_internal = ["group?", "message?"].iter().any(|page| self.back.starts_with(page));
        // A redirect to other characters would fail after the change.
        if is_internal && self.back.bytes().all(|byte| byte.is_ascii_graphic()) {
            self.back.clone()
        } else {
            link("group", &[("name", &self.group)])
        }
    }

    /// Returns the messages that the fields describe now, without those that are newer than all that were shown.
    pub(super) async fn select<S: Pending>(&self, app: &App<S>, inbox: &Inbox<S>) -> Result<Selection> {
        let selection = self.find(app, inbox).await?;
        Ok(match self.discarded_from {
            Some(state) => selection.discarded_from(state),
            None => selection,
        })
    }

    async fn find<S: Pending>(&self, app: &App<S>, inbox: &Inbox<S>) -> Result<Selection> {
        let filter = self.filter.parse()?;
        let has_state = !filter.states.is_empty();
        if self.messages.is_empty() {
            let filter = if has_state {
                filter
            } else {
                filter.state(PendingState::Dead)
            };
            // A scheduled message would run early after a retry, and also after a discard that is undone.
            let filter = filter.scheduled(self.filter.is_scheduled());
            let selection = with_long_timeout(inbox.select(&filter)).await?;
            return Ok(match self.shown {
                Some(shown) => selection.up_to(shown),
                None => selection,
            });
        }
        let mut messages = Vec::new();
        for id in &self.messages {
            let found = app.with_timeout(inbox.find_pending(MessageId::new(id)?)).await?;
            if let Some(mut found) = found.filter(|found| !has_state || filter.states.contains(&found.state)) {
                found.message.payload = Vec::new(); // it can be large
                messages.push(found);
            }
        }
        messages.sort_by_key(|found| (found.created_at, found.message.id));
        messages.dedup_by_key(|found| found.message.id);
        Ok(messages.iter().collect())
    }
}

impl<State: Send + Sync> FromRequest<State> for Target {
    type Rejection = Response;

    async fn from_request(request: Request, state: &State) -> Result<Self, Response> {
        let Form(fields) = Form::from_request(request, state)
            .await
            .map_err(IntoResponse::into_response)?;
        Self::read(fields).map_err(IntoResponse::into_response)
    }
}
