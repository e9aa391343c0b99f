//! Tests of the log events about a message.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use inbox_consumer::{Consumer, MemoryBroker};
use inbox_core::{Headers, Inbox, MemoryInbox, Message};
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::registry::LookupSpan;

use crate::store::{Setup, Tx, handle};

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

#[tokio::test(start_paused = true)]
async fn log_events_contain_the_original_message_id() {
    let log = Log::default();
    let _default = inbox_test_servers::collect_logs(tracing_subscriber::registry().with(log.clone()));
    let setup = Setup::new();
    let headers = Headers::from_iter([("Message-Id", "bad order-17"), ("TraceParent", "00-4bf9-00f0-01")]);
    setup.broker.publish_with_headers("orders.new", headers, "bad");
    let handler = async |tx: &mut Tx, message: &Message| {
        tracing::info!("billing");
        handle(tx, message).await
    };
    setup.consumer().attempts(2).run(handler).await.unwrap();
    let log = log.0.lock().unwrap().clone();
    for (level, text, attempts) in [
        (Level::INFO, "billing", vec!["1", "2"]),
        (Level::WARN, "the message failed", vec!["1", "2"]),
        (Level::ERROR, "the message became a dead letter", vec!["2"]),
    ] {
        let lines = log.iter().filter(|(_, fields)| fields["message"] == text);
        let lines: Vec<_> = lines
            .inspect(|line| assert_eq!(line.0, level))
            .map(|(_, fields)| fields)
            .collect();
        assert_eq!(
            lines.iter().map(|fields| &*fields["attempt"]).collect::<Vec<_>>(),
            attempts,
            "{text}"
        );
        for fields in lines {
            assert_eq!(fields["message_id"], "bad order-17");
            assert_eq!((&*fields["group"], &*fields["subject"]), ("billing", "orders.new"));
            assert_eq!(
                (&*fields["origin"], &*fields["traceparent"]),
                ("message 0", "00-4bf9-00f0-01")
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn broken_order_lost_lease_and_refused_message_are_logged() {
    let log = Log::default();
    let _default = inbox_test_servers::collect_logs(tracing_subscriber::registry().with(log.clone()));
    crate::troubles::cause_each_once().await;
    let log = log.0.lock().unwrap();
    for (level, text, id) in [
        (Level::WARN, "out of order", "a 0"),
        (Level::WARN, "the lease is lost", "slow"),
        (Level::ERROR, "cannot store the message", "bad huge"),
    ] {
        let lines = log.iter().filter(|(_, fields)| fields["message"].contains(text));
        let lines: Vec<_> = lines.map(|(level, fields)| (*level, &*fields["message_id"])).collect();
        assert_eq!(lines, [(level, id)], "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn messages_that_are_older_than_the_retention_cause_one_warning() {
    const MOMENT: Duration = Duration::from_millis(1);
    for (retention, expected) in [(MOMENT, 1), (Duration::from_secs(3_600), 0)] {
        let log = Log::default();
        let _default = inbox_test_servers::collect_logs(tracing_subscriber::registry().with(log.clone()));
        let broker = MemoryBroker::new();
        broker.publish("orders", "a", "");
        broker.publish("orders", "b", "");
        // Messages age by the real clock.
        std::thread::sleep(2 * MOMENT);
        let inbox = Inbox::new(MemoryInbox::with_state(Vec::new()), "billing").unwrap();
        let consumer = Consumer::new(broker.clone(), inbox).retention(retention);
        consumer
            .until(async move { broker.drained().await })
            .run(handle)
            .await
            .unwrap();
        let log = log.0.lock().unwrap();
        let warnings = log
            .iter()
            .filter(|(_, fields)| fields["message"].contains("older than the retention"));
        assert_eq!(warnings.count(), expected);
    }
}
