//! Collects the log events of a test.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};

use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::registry::LookupSpan;

pub(crate) type Fields = BTreeMap<&'static str, String>;

/// Collects the level of each event, and the fields of the event and its spans.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<(Level, Fields)>>>);

/// Runs a test, and returns its warnings that contain `words`, each with all its fields.
pub(crate) async fn warnings(words: &str, test: impl Future<Output = ()>) -> Vec<String> {
    let events = events(Level::WARN, words, test).await;
    events.iter().map(|fields| format!("{fields:?}")).collect()
}

/// Runs a test, and returns the fields of its events of one level that contain `words`.
pub(crate) async fn events(level: Level, words: &str, test: impl Future<Output = ()>) -> Vec<Fields> {
    let all = all_events(test).await.into_iter();
    let found = all.filter(|(own, fields)| *own == level && fields["message"].contains(words));
    found.map(|(_, fields)| fields).collect()
}

/// Runs a test, and returns its events.
pub(crate) async fn all_events(test: impl Future<Output = ()>) -> Vec<(Level, Fields)> {
    let log = Log::default();
    let _default = inbox_test_servers::collect_logs(tracing_subscriber::registry().with(log.clone()));
    test.await;
    log.0.lock().unwrap().clone()
}

struct Collect<'f>(&'f mut Fields);

impl Visit for Collect<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.0.insert(field.name(), format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.insert(field.name(), value.into());
    }
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for Log {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let mut fields = Fields::new();
        attributes.record(&mut Collect(&mut fields));
        context.span(id).unwrap().extensions_mut().insert(fields);
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, context: Context<'_, S>) {
        let span = context.span(id).unwrap();
        values.record(&mut Collect(span.extensions_mut().get_mut::<Fields>().unwrap()));
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let mut fields = Fields::new();
        event.record(&mut Collect(&mut fields));
        for span in context.event_scope(event).into_iter().flatten() {
            fields.extend(span.extensions().get::<Fields>().cloned().unwrap_or_default());
        }
        self.0.lock().unwrap().push((*event.metadata().level(), fields));
    }
}
