//! The logs and metrics of the whole process, because the broker has threads of its own.

use std::io;
use std::sync::LazyLock;

use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use parking_lot::Mutex;
use tracing::Level;

static METRICS: LazyLock<PrometheusHandle> = LazyLock::new(|| PrometheusBuilder::new().install_recorder().unwrap());
static WARNINGS: Mutex<Vec<String>> = Mutex::new(Vec::new());

struct Warnings;

impl io::Write for Warnings {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(line);
        // For the output of a test that fails.
        eprint!("{text}");
        WARNINGS.lock().push(text.into());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(crate) fn start() {
    LazyLock::force(&METRICS);
    let logs = tracing_subscriber::fmt().with_max_level(Level::WARN).with_ansi(false);
    tracing::subscriber::set_global_default(logs.with_writer(|| Warnings).finish()).unwrap();
}

/// Returns whether one warning contains all these words.
pub(crate) fn has_logged(words: &[&str]) -> bool {
    let has_all = |line: &String| words.iter().all(|word| line.contains(word));
    WARNINGS.lock().iter().any(has_all)
}

/// Returns whether the gauge says that the consumer or relay of a group waits for its broker.
pub(crate) fn has_outage(group: &str) -> bool {
    let (metrics, group) = (METRICS.render(), format!("\"{group}\""));
    let mut gauges = metrics.lines().filter(|line| line.starts_with("inbox_outages{"));
    gauges.any(|line| line.contains(&group) && line.contains("\"broker\"") && !line.ends_with(" 0"))
}
