//! Collects the log events of a test. Search for a warning or error by [its code](crate::log_codes), not by its text.

use std::collections::BTreeMap;
use std::fmt::{Debug, Write};
use std::sync::{Arc, LazyLock, Mutex};

use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::{DefaultGuard, NoSubscriber};
use tracing::{Dispatch, Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::{Layer, Registry};

use crate::log_codes::CodeSearch;

/// The fields of an event and of its spans.
pub type Fields = BTreeMap<&'static str, String>;

/// Log events that a test can search. Clones share the same events.
#[derive(Debug, Clone, Default)]
pub struct Logs {
    entries: Arc<Mutex<Vec<Entry>>>,
    prints: bool,
}

#[derive(Debug)]
struct Entry {
    level: Level,
    fields: Fields,
    /// The level, and then `name=value ` for each field.
    line: String,
}

impl Logs {
    /// Collects the warnings and errors of this thread, until the guard is dropped.
    pub fn warnings() -> (Self, DefaultGuard) {
        Self::collect(&[("", Level::WARN)])
    }

    /// Like [`warnings`](Self::warnings), but with a minimum level for each target. An empty target matches all
    /// targets.
    pub fn collect(levels: &[(&str, Level)]) -> (Self, DefaultGuard) {
        let logs = Self::default();
        let guard = set_subscriber(logs.subscriber(levels));
        (logs, guard)
    }

    /// Collects the warnings and errors of all threads, and prints them so that they appear in a failing test's output.
    /// Call this only once per process.
    pub fn warnings_of_process() -> Self {
        let logs = Self {
            prints: true,
            ..Self::default()
        };
        tracing::subscriber::set_global_default(logs.subscriber(&[("", Level::WARN)])).unwrap();
        logs
    }

    /// Returns a subscriber that adds its events to this collection, for example to attach to one task.
    pub fn subscriber(&self, levels: &[(&str, Level)]) -> impl Subscriber + Send + Sync + use<> {
        let targets = Targets::new().with_targets(levels.iter().copied());
        Registry::default().with(self.clone()).with(targets)
    }

    /// Returns how many warnings match `search`, which is a [code search](crate::log_codes) or any text in the event.
    #[track_caller]
    pub fn count(&self, search: &str) -> usize {
        self.count_matching(Some(Level::WARN), &[search])
    }

    /// Like [`count`](Self::count), but for errors.
    #[track_caller]
    pub fn count_errors(&self, search: &str) -> usize {
        self.count_matching(Some(Level::ERROR), &[search])
    }

    /// Returns how many events match all these parts. A part is a [code search](crate::log_codes), any text in the
    /// event, or a level such as `WARN`.
    #[track_caller]
    pub fn count_lines(&self, parts: &[&str]) -> usize {
        self.count_matching(None, parts)
    }

    /// Removes all events, and returns a line for each.
    pub fn take_text(&self) -> String {
        self.take().map(|entry| entry.line + "\n").collect()
    }

    #[track_caller]
    fn count_matching(&self, level: Option<Level>, parts: &[&str]) -> usize {
        let mut searches = Vec::new();
        for part in parts {
            searches.push((*part, CodeSearch::parse(part, level)));
        }
        let entries = self.entries.lock().unwrap();
        let found = entries.iter().filter(|entry| {
            level.is_none_or(|level| level == entry.level)
                && searches.iter().all(|(text, code)| match code {
                    Some(code) => is_found(*code, &entry.fields),
                    None => entry.line.contains(text),
                })
        });
        found.count()
    }

    fn take(&self) -> impl Iterator<Item = Entry> {
        std::mem::take(&mut *self.entries.lock().unwrap()).into_iter()
    }
}

/// Returns whether an event matches a [code search](crate::log_codes), such as `"code=replay_skipped"`.
#[track_caller]
pub fn has_code(fields: &Fields, search: &str) -> bool {
    is_found(CodeSearch::parse(search, None).unwrap(), fields)
}

fn is_found(search: CodeSearch<'_>, fields: &Fields) -> bool {
    fields.get("code").is_some_and(|code| search.matches(code))
}

/// Like [`events`] for warnings, but returns each as a text with all its fields.
pub async fn warnings(search: &str, test: impl Future<Output = ()>) -> Vec<String> {
    let events = events(Level::WARN, search, test).await;
    events.iter().map(|fields| format!("{fields:?}")).collect()
}

/// Runs a test, and returns the fields of each event at `level` that matches `search`, which is a
/// [code search](crate::log_codes) or a part of the message.
pub async fn events(level: Level, search: &str, test: impl Future<Output = ()>) -> Vec<Fields> {
    let code = CodeSearch::parse(search, Some(level));
    let matches = |fields: &Fields| match code {
        Some(code) => is_found(code, fields),
        None => fields["message"].contains(search),
    };
    let all = all_events(test).await.into_iter();
    let found = all.filter(|(own, fields)| *own == level && matches(fields));
    found.map(|(_, fields)| fields).collect()
}

/// Runs a test, and returns its events.
pub async fn all_events(test: impl Future<Output = ()>) -> Vec<(Level, Fields)> {
    let (logs, _collecting) = Logs::collect(&[("", Level::TRACE)]);
    test.await;
    logs.take().map(|entry| (entry.level, entry.fields)).collect()
}

/// Sets the tracing subscriber of this thread until the guard is dropped.
///
/// Tests that run at the same time cannot hide events from this subscriber. With `tracing::subscriber::set_default`
/// alone, they can: while a process has a single subscriber, the first thread that reaches an event decides whether it
/// is enabled, even if that thread has no subscriber.
pub fn set_subscriber(subscriber: impl Subscriber + Send + Sync + 'static) -> DefaultGuard {
    static SECOND: LazyLock<Dispatch> = LazyLock::new(|| Dispatch::new(NoSubscriber::new()));
    LazyLock::force(&SECOND);
    tracing::subscriber::set_default(subscriber)
}

struct Collect<'f>(&'f mut Fields);

impl Visit for Collect<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.0.insert(field.name(), format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.insert(field.name(), value.into());
    }
}

impl Layer<Registry> for Logs {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, Registry>) {
        let mut fields = Fields::new();
        attributes.record(&mut Collect(&mut fields));
        context.span(id).unwrap().extensions_mut().insert(fields);
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, context: Context<'_, Registry>) {
        let span = context.span(id).unwrap();
        values.record(&mut Collect(span.extensions_mut().get_mut::<Fields>().unwrap()));
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, Registry>) {
        let level = *event.metadata().level();
        let mut line = format!("{level} ");
        event.record(&mut |name: &Field, value: &dyn Debug| write!(line, "{name}={value:?} ").unwrap());
        let mut fields = Fields::new();
        event.record(&mut Collect(&mut fields));
        for span in context.event_scope(event).into_iter().flatten() {
            for (name, value) in span.extensions().get::<Fields>().into_iter().flatten() {
                write!(line, "{name}={value} ").unwrap();
                fields.insert(name, value.clone());
            }
        }
        if self.prints {
            eprintln!("{line}");
        }
        self.entries.lock().unwrap().push(Entry { level, fields, line });
    }
}
