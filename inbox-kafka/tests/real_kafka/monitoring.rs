//! The logs and metrics of the whole process, because the broker has threads of its own.

use std::sync::LazyLock;

use inbox_test_support::Logs;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};

static METRICS: LazyLock<PrometheusHandle> = LazyLock::new(|| PrometheusBuilder::new().install_recorder().unwrap());
static WARNINGS: LazyLock<Logs> = LazyLock::new(Logs::warnings_of_process);

pub(crate) fn start() {
    LazyLock::force(&METRICS);
    LazyLock::force(&WARNINGS);
}

/// Returns whether one warning contains all these words.
pub(crate) fn has_logged(words: &[&str]) -> bool {
    WARNINGS.count_lines(words) > 0
}

/// Returns whether the gauge says that the consumer or relay of a group waits for its broker.
pub(crate) fn has_outage(group: &str) -> bool {
    let (metrics, group) = (METRICS.render(), format!("\"{group}\""));
    let mut gauges = metrics.lines().filter(|line| line.starts_with("inbox_outages{"));
    gauges.any(|line| line.contains(&group) && line.contains("\"broker\"") && !line.ends_with(" 0"))
}
