//! [`Warnings`].

use std::fmt::{Debug, Write};
use std::sync::{Arc, Mutex, PoisonError};

use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

/// Keeps the warnings in the log. Pass a clone to [`collect_logs`](crate::collect_logs).
#[derive(Debug, Clone, Default)]
pub struct Warnings(Arc<Mutex<Vec<(Level, String)>>>);

impl Warnings {
    /// Returns how many warnings contain `words`.
    pub fn count(&self, words: &str) -> usize {
        self.count_at(Level::WARN, words)
    }

    /// Returns how many errors contain `words`.
    pub fn count_errors(&self, words: &str) -> usize {
        self.count_at(Level::ERROR, words)
    }

    fn count_at(&self, level: Level, words: &str) -> usize {
        let warnings = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        warnings
            .iter()
            .filter(|(own, text)| *own == level && text.contains(words))
            .count()
    }
}

impl Subscriber for Warnings {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() <= Level::WARN
    }

    fn event(&self, event: &Event<'_>) {
        let mut text = String::new();
        event.record(&mut |field: &Field, value: &dyn Debug| _ = write!(text, "{field}={value:?} "));
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push((*event.metadata().level(), text));
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
