//! Writes the consumers' warnings into the history, and collects the alarms.

use std::collections::BTreeMap;
use std::fmt;

use inbox_test_support::has_code;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

use crate::alarms::Kind;
use crate::broker::partition_of;
use crate::truth::Truth;

pub(crate) struct Logs(pub(crate) Truth);

#[derive(Default)]
struct Fields(BTreeMap<&'static str, String>);

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.0.insert(field.name(), format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.insert(field.name(), value.into());
    }
}

impl Subscriber for Logs {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() <= Level::WARN && metadata.target().starts_with("inbox_consumer")
    }

    fn event(&self, event: &Event<'_>) {
        let mut fields = Fields::default();
        event.record(&mut fields);
        let text = |name| fields.0.get(name).map_or("", String::as_str);
        let number = |name| text(name).parse::<u64>().ok();
        let is_of_checkpoints = ["checkpoints", "age_check"]
            .iter()
            .any(|module| event.metadata().target().contains(module));
        if !is_of_checkpoints {
            return;
        }
        let mut truth = self.0.lock();
        let start = |text: &str| text.chars().take(48).collect::<String>();
        let (message, reason) = (start(text("message")), start(text("reason")));
        truth.tell(&format!(
            "    log: {message} [{} {}] {reason}",
            text("partition"),
            text("position")
        ));
        let is = |code| has_code(&fields.0, code);
        let (kind, end) = match number("position") {
            Some(_) if is("code=messages_in_doubt") => (Kind::InDoubt, number("until")),
            first if *event.metadata().level() == Level::ERROR => (
                Kind::Missing,
                first.zip(number("messages")).map(|(first, count)| first + count),
            ),
            Some(first) if is("code=subscription_moved_forward") => {
                (Kind::Passed, number("positions").map(|count| first + count))
            }
            Some(_) if is("code=subscription_shared") || is("code=subscription_passed_unrecorded") => {
                (Kind::Passed, Some(u64::MAX))
            }
            _ if is("code=message_older_than_retention") => (Kind::OldMessage, None),
            _ => return,
        };
        let positions = number("position").zip(end).map(|(first, end)| first..end);
        truth.alarmed(
            kind,
            positions.map(|positions| (partition_of(text("partition")), positions)),
        );
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
