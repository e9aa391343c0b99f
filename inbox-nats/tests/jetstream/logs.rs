//! [`Logs`], which a test can search.

use std::io::{self, Write};
use std::sync::{Arc, Mutex};

use tracing::Level;
use tracing::subscriber::DefaultGuard;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

/// The logs of this crate and of the consumer, in this thread.
pub(crate) struct Logs {
    text: Text,
    _guard: DefaultGuard,
}

#[derive(Clone, Default)]
struct Text(Arc<Mutex<Vec<u8>>>);

impl Logs {
    pub(crate) fn collect() -> Self {
        let text = Text::default();
        let writer = text.clone();
        let lines = tracing_subscriber::fmt::layer().with_writer(move || writer.clone());
        let own = Targets::new().with_targets([("inbox_nats", Level::DEBUG), ("inbox_consumer", Level::WARN)]);
        Self {
            text,
            _guard: inbox_test_servers::collect_logs(tracing_subscriber::registry().with(lines).with(own)),
        }
    }

    /// Returns the number of lines that contain all these parts.
    pub(crate) fn count(&self, parts: &[&str]) -> usize {
        let text = self.text.0.lock().unwrap();
        let has_all = |line: &&str| parts.iter().all(|part| line.contains(part));
        String::from_utf8_lossy(&text).lines().filter(has_all).count()
    }
}

impl Write for Text {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
