//! [`OutageGauge`]: captures the `inbox.outages` metric, and is cheap enough to read in a loop.

use std::collections::HashMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use metrics::{Counter, Gauge, Histogram, Key, KeyName, LocalRecorderGuard, Metadata, Recorder, SharedString, Unit};

/// The sum of the `inbox.outages` gauges that one future or one consumer group reports.
#[derive(Debug, Clone, Default)]
pub struct OutageGauge(Arc<AtomicU64>);

impl OutageGauge {
    /// Records the outages that a future reports, but not those of the tasks that it spawns.
    pub fn record<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        let mut future = Box::pin(future);
        let recorder = Outages(move |_: &Key| Some(self.clone()));
        poll_fn(move |context| metrics::with_local_recorder(&recorder, || future.as_mut().poll(context)))
    }

    /// Records the outages of these groups in all tasks of this thread, until the returned guard is dropped.
    pub fn record_groups(gauges: HashMap<String, Self>) -> LocalRecorderGuard<'static> {
        let of_group = move |key: &Key| key.labels().find_map(|label| gauges.get(label.value())).cloned();
        metrics::set_default_local_recorder(Box::leak(Box::new(Outages(of_group))))
    }

    /// Returns whether an outage is being reported now.
    pub fn is_up(&self) -> bool {
        f64::from_bits(self.0.load(Ordering::Relaxed)) > 0.0
    }
}

/// A metrics recorder that sends `inbox.outages` to the gauge that its function selects, and ignores all other metrics.
struct Outages<F>(F);

impl<F: Fn(&Key) -> Option<OutageGauge>> Recorder for Outages<F> {
    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        match self.0(key) {
            Some(gauge) if key.name() == "inbox.outages" => Gauge::from_arc(gauge.0),
            _ => Gauge::noop(),
        }
    }

    fn register_counter(&self, _: &Key, _: &Metadata<'_>) -> Counter {
        Counter::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }

    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
}
