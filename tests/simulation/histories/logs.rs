//! Writes the consumers' warnings into the history, and collects the errors that report a loss.

use std::collections::BTreeMap;
use std::fmt;

use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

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
        metadata.is_event() && *metadata.level() <= Level::WARN && metadata.fields().field("partition").is_some()
    }

    fn event(&self, event: &Event<'_>) {
        let mut fields = Fields::default();
        event.record(&mut fields);
        let text = |name| fields.0.get(name).map_or("", String::as_str);
        let number = |name| text(name).parse::<u64>().ok();
        let mut truth = self.0.lock();
        let start = |text: &str| text.chars().take(48).collect::<String>();
        let (message, reason) = (start(text("message")), start(text("reason")));
        truth.tell(&format!(
            "    log: {message} [{} {}] {reason}",
            text("partition"),
            text("position")
        ));
        if let (&Level::ERROR, Some(first), Some(count)) =
            (event.metadata().level(), number("position"), number("messages"))
        {
            truth.reported(text("partition").parse().unwrap(), first..first + count);
        }
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
