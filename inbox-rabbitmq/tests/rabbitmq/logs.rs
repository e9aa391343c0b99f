//! Collects warnings.

use std::io::{self, Write};
use std::sync::Arc;

use inbox_test_servers::collect_logs;
use parking_lot::Mutex;
use tracing::subscriber::DefaultGuard;
use tracing::{Level, Subscriber};

#[derive(Clone, Default)]
pub(crate) struct Logs(Arc<Mutex<Vec<u8>>>);

impl Logs {
    pub(crate) fn subscriber(&self) -> impl Subscriber + Send + Sync + 'static {
        let logs = self.clone();
        let format = tracing_subscriber::fmt().with_max_level(Level::WARN).with_ansi(false);
        format.with_writer(move || logs.clone()).finish()
    }

    /// Collects the warnings of this thread until the guard is dropped.
    pub(crate) fn collect(&self) -> DefaultGuard {
        collect_logs(self.subscriber())
    }

    /// Returns the number of lines that contain this text.
    pub(crate) fn count(&self, text: &str) -> usize {
        let all = self.0.lock().clone();
        String::from_utf8_lossy(&all)
            .lines()
            .filter(|line| line.contains(text))
            .count()
    }
}

impl Write for Logs {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
