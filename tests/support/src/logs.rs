//! Collects the log events of a test.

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

    /// Returns how many warnings contain `words`.
    pub fn count(&self, words: &str) -> usize {
        self.count_if(|entry| entry.level == Level::WARN && entry.line.contains(words))
    }

    /// Returns how many errors contain `words`.
    pub fn count_errors(&self, words: &str) -> usize {
        self.count_if(|entry| entry.level == Level::ERROR && entry.line.contains(words))
    }

    /// Returns how many events contain all these parts. A part can also be a level, such as `WARN`.
    pub fn count_lines(&self, parts: &[&str]) -> usize {
        self.count_if(|entry| parts.iter().all(|part| entry.line.contains(part)))
    }

    /// Removes all events, and returns a line for each.
    pub fn take_text(&self) -> String {
        self.take().map(|entry| entry.line + "\n").collect()
    }

    fn count_if(&self, matches: impl Fn(&&Entry) -> bool) -> usize {
        self.entries.lock().unwrap().iter().filter(matches).count()
    }

    fn take(&self) -> impl Iterator<Item = Entry> {
        std::mem::take(&mut *self.entries.lock().unwrap()).into_iter()
    }
}

/// Runs a test, and returns its warnings that contain `words`, each with all its fields.
pub async fn warnings(words: &str, test: impl Future<Output = ()>) -> Vec<String> {
    let events = events(Level::WARN, words, test).await;
    events.iter().map(|fields| format!("{fields:?}")).collect()
}

/// Runs a test, and returns the fields of each event at `level` whose message contains `words`.
pub async fn events(level: Level, words: &str, test: impl Future<Output = ()>) -> Vec<Fields> {
    let all = all_events(test).await.into_iter();
    let found = all.filter(|(own, fields)| *own == level && fields["message"].contains(words));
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
