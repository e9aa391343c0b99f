//! [`OutageGauge`], which is cheap enough to read in a loop.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};

/// The sum of the gauges `inbox.outages` of one future.
#[derive(Debug, Clone, Default)]
pub struct OutageGauge(Arc<AtomicU64>);

impl OutageGauge {
    /// Records the outages that a future reports.
    pub fn record<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        let mut future = Box::pin(future);
        poll_fn(move |context| metrics::with_local_recorder(&self, || future.as_mut().poll(context)))
    }

    /// Returns whether the future reports an outage now.
    pub fn is_up(&self) -> bool {
        f64::from_bits(self.0.load(Ordering::Relaxed)) > 0.0
    }
}

impl Recorder for OutageGauge {
    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        if key.name() == "inbox.outages" {
            Gauge::from_arc(Arc::<AtomicU64>::clone(&self.0))
        } else {
            Gauge::noop()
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
