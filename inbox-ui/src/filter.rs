//! [`Filter`], the query string and form representation of a [`PendingFilter`].

use std::time::{Duration, SystemTime};

use inbox_core::{Error, ErrorKind, PendingFilter, PendingState, Priority, Result, input};
use maud::{Markup, html};
use serde::Deserialize;

use crate::html::{hidden, link, short};
use crate::tab::Tab;

/// Maximum length of a filter value. A longer value is rejected, and is truncated when the form is shown again.
const MAX_CONDITION_BYTES: usize = 2 * input::MAX_TEXT;

/// The filter conditions as the user entered them. An empty string matches everything.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Filter {
    pub(crate) state: String,
    /// `yes` matches only scheduled messages, and `no` excludes them.
    pub(crate) scheduled: String,
    /// `none` matches only messages that wait for a consumer that can run them.
    pub(crate) consumer: String,
    /// An error pattern. `Some("")` matches messages that have no error.
    pub(crate) error: Option<String>,
    pub(crate) text: String,
    pub(crate) subject: String,
    pub(crate) key: String,
    pub(crate) priority: String,
    pub(crate) tenant: String,
    pub(crate) since: String,
    pub(crate) until: String,
}

/// If `text` is a date without a time of day, returns the end of that day. "Until January 4" includes January 4.
fn end_of_day(text: &str) -> Option<SystemTime> {
    let text = text.trim().to_ascii_uppercase();
    let date = text.trim_end_matches(" UTC").trim_end_matches('Z');
    let start = input::time(&format!("{date}T00:00"), SystemTime::now()).ok()?;
    Some(start + Duration::from_secs(24 * 60 * 60))
}

/// Removes the spaces that come with a copied subject or key. Spaces inside double quotes belong to the value.
fn trimmed(text: &str) -> &str {
    let text = text.trim();
    let quoted = text.strip_prefix('"').and_then(|text| text.strip_suffix('"'));
    quoted.filter(|quoted| quoted.trim() != *quoted).unwrap_or(text)
}

/// Returns the value of the subject field that selects only `subject`.
pub(crate) fn exact_subject(subject: &str) -> String {
    match input::exact_subject(subject) {
        subject if subject.trim() == subject => subject,
        subject => format!("\"{subject}\""),
    }
}

/// A text field of the form.
struct Field<'f> {
    name: &'static str,
    label: &'static str,
    hint: &'static str,
    value: &'f str,
}

impl Filter {
    pub(crate) fn with_tab(self, tab: Tab) -> Self {
        let scheduled = match tab {
            Tab::Scheduled => "yes",
            Tab::State(PendingState::Waiting) => "no",
            Tab::State(_) => "",
        };
        Self {
            state: tab.state().as_str().into(),
            scheduled: scheduled.into(),
            ..self
        }
    }

    pub(crate) fn tab(&self) -> Option<Tab> {
        PendingState::from_name(&self.state).map(|state| match state {
            PendingState::Waiting if self.is_scheduled() => Tab::Scheduled,
            state => Tab::State(state),
        })
    }

    pub(crate) fn is_scheduled(&self) -> bool {
        self.scheduled == "yes"
    }

    /// Sets the condition called `name`. Unknown names are ignored.
    pub(crate) fn set(&mut self, name: &str, value: String) {
        match name {
            "state" => self.state = value,
            "scheduled" => self.scheduled = value,
            "consumer" => self.consumer = value,
            "error" => self.error = Some(value),
            "text" => self.text = value,
            "subject" => self.subject = value,
            "key" => self.key = value,
            "priority" => self.priority = value,
            "tenant" => self.tenant = value,
            "since" => self.since = value,
            "until" => self.until = value,
            _ => {}
        }
    }

    /// Truncates oversized conditions, because the page repeats the filter in every link.
    pub(crate) fn shortened(mut self) -> Self {
        let text_fields = [
            &mut self.consumer,
            &mut self.text,
            &mut self.subject,
            &mut self.key,
            &mut self.priority,
            &mut self.tenant,
            &mut self.since,
            &mut self.until,
        ];
        for value in text_fields.into_iter().chain(&mut self.error) {
            if value.len() > MAX_CONDITION_BYTES {
                *value = short(value);
            }
        }
        self
    }

    pub(crate) fn parse(&self) -> Result<PendingFilter> {
        if self.fields().iter().any(|(_, value)| value.len() > MAX_CONDITION_BYTES) {
            let problem = format!("a condition is too long; the limit is {} bytes", input::MAX_TEXT);
            return Err(Error::new(ErrorKind::InvalidInput, problem));
        }
        let text = |text: &str| (!text.trim().is_empty()).then(|| input::search_text(text)).transpose();
        let time = |text: &str| {
            (!text.trim().is_empty())
                .then(|| input::time(text, SystemTime::now()))
                .transpose()
        };
        let exact = |text: &str| (!text.trim().is_empty()).then(|| trimmed(text).to_owned());
        let mut filter = PendingFilter::new();
        if !self.state.is_empty() {
            let unknown = || Error::new(ErrorKind::InvalidInput, "there is no such state");
            filter = filter.state(PendingState::from_name(&self.state).ok_or_else(unknown)?);
        }
        filter.scheduled = match self.scheduled.as_str() {
            "" => None,
            "yes" | "no" => Some(self.is_scheduled()),
            _ => return Err(Error::new(ErrorKind::InvalidInput, "`scheduled` must be `yes` or `no`")),
        };
        filter.skipped = match self.consumer.as_str() {
            "" => None,
            "none" => Some(true),
            _ => return Err(Error::new(ErrorKind::InvalidInput, "`consumer` must be `none`")),
        };
        if !self.priority.is_empty() {
            let known = Priority::ALL.into_iter().find(|known| known.as_str() == self.priority);
            let unknown = || {
                Error::new(
                    ErrorKind::InvalidInput,
                    "the priority must be `high`, `normal` or `low`",
                )
            };
            filter = filter.priority(known.ok_or_else(unknown)?);
        }
        filter.tenant = exact(&self.tenant);
        filter.error_group.clone_from(&self.error);
        filter.text = text(&self.text)?;
        (filter.subject, filter.ordering_key) = (exact(&self.subject), exact(&self.key));
        (filter.since, filter.until) = (time(&self.since)?, end_of_day(&self.until).or(time(&self.until)?));
        Ok(filter)
    }

    fn text_fields(&self) -> [Field<'_>; 6] {
        [
            ("text", "Text", "in the id, error or payload", &self.text),
            ("subject", "Subject", "such as mail.*", &self.subject),
            ("key", "Ordering key", "", &self.key),
            ("tenant", "Tenant", "fairness key", &self.tenant),
            ("since", "Since (UTC)", "such as 2h", &self.since),
            ("until", "Until (UTC)", "YYYY-MM-DD", &self.until),
        ]
        .map(|(name, label, hint, value)| Field {
            name,
            label,
            hint,
            value,
        })
    }

    /// Returns whether any condition is set, apart from the tab and the error pattern.
    pub(crate) fn is_search(&self) -> bool {
        !self.consumer.is_empty()
            || !self.priority.is_empty()
            || self.text_fields().iter().any(|field| !field.value.is_empty())
    }

    /// Returns whether a condition is set that makes sense only in the current tab.
    pub(crate) fn has_tab_conditions(&self) -> bool {
        self.error.is_some() || !self.consumer.is_empty()
    }

    /// Returns the names and values of the conditions that are set.
    pub(crate) fn fields(&self) -> Vec<(&'static str, &str)> {
        let mut fields = vec![
            ("state", self.state.as_str()),
            ("scheduled", &self.scheduled),
            ("consumer", &self.consumer),
            ("priority", &self.priority),
        ];
        fields.extend(self.text_fields().map(|field| (field.name, field.value)));
        fields.retain(|(_, value)| !value.is_empty());
        fields.extend(self.error.as_deref().map(|error| ("error", error)));
        fields
    }

    /// Returns a link to `path` whose query string contains `query` and the filter's conditions.
    pub(crate) fn link(&self, path: &str, query: &[(&str, &str)]) -> String {
        link(path, &[query, &self.fields()].concat())
    }

    /// Renders the filter form for a group's page.
    pub(crate) fn form(&self, group: &str) -> Markup {
        html! {
            form #filter action="group" aria-label="Filter" {
                (hidden(&[("name", group), ("state", &self.state)]))
                @if self.is_scheduled() { (hidden(&[("scheduled", "yes")])) }
                @if !self.consumer.is_empty() { (hidden(&[("consumer", &self.consumer)])) }
                @if let Some(error) = &self.error { (hidden(&[("error", error)])) }
                @for field in self.text_fields() {
                    label {
                        span.quiet { (field.label) }
                        input name=(field.name) value=(field.value) placeholder=(field.hint) autocomplete="off"
                            autocapitalize="none" spellcheck="false";
                    }
                }
                label {
                    span.quiet { "Priority" }
                    select name="priority" autocomplete="off" {
                        option value="" { "any" }
                        @for name in Priority::ALL.map(Priority::as_str) {
                            option value=(name) selected[name == self.priority] { (name) }
                        }
                    }
                }
                button { "Filter" }
            }
        }
    }

    /// Renders the active conditions as `<dt>`/`<dd>` pairs.
    pub(crate) fn description(&self) -> Markup {
        html! {
            @if self.is_scheduled() { dt { "State" } dd { "scheduled" } }
            @else if !self.state.is_empty() { dt { "State" } dd { (short(&self.state)) } }
            @if !self.consumer.is_empty() { dt { "Waits for" } dd { "a consumer that can run it" } }
            @if !self.priority.is_empty() { dt { "Priority" } dd { (short(&self.priority)) } }
            @if let Some(error) = &self.error { dt { "Error" } dd { (short(error)) } }
            @for field in self.text_fields() { @if !field.value.is_empty() { dt { (field.label) } dd { (short(field.value)) } } }
        }
    }
}
