//! [`BrokerHealth`]: tracks the broker's availability from the results of fetches, pings and publishes.

use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use inbox_core::for_consumers::meter;
use inbox_core::{ConsumerGroup, Error, ErrorKind, Result};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::{LogThrottle, OUTAGE_THRESHOLD, Outage, OutageCounter, is_fatal, with_overdue_alarm};
use crate::broker::erased::AnyBroker;

/// Rate-limits the outage warning. A relay can fail on every batch if one of its destinations is full.
const WARNING_INTERVAL: Duration = Duration::from_millis(900);

const PING_INTERVAL: Duration = Duration::from_secs(2);

/// A fetch without a response for this long starts an outage. This is longer than for other requests, because a fetch
/// may be a long poll.
const FETCH_OUTAGE_THRESHOLD: Duration = Duration::from_secs(30);

pub(crate) struct BrokerHealth {
    group: ConsumerGroup,
    outages: OutageCounter,
    failing_fetches: Mutex<Option<FetchOutage>>,
    /// Whether a fetch has ever succeeded.
    has_worked: AtomicBool,
    warnings: LogThrottle,
}

/// A broker outage that lasts until a fetch succeeds. A failed ping also starts one, because the fetch in flight may
/// keep hanging after pings have recovered.
struct FetchOutage {
    since: Instant,
    latest: HealthSignal,
    outage: Outage,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum HealthSignal {
    FailedFetch,
    FailedPing,
    SuccessfulPing,
}

impl BrokerHealth {
    pub(crate) fn new(group: ConsumerGroup) -> Self {
        Self {
            group,
            outages: OutageCounter::default(),
            failing_fetches: Mutex::new(None),
            has_worked: AtomicBool::new(false),
            warnings: LogThrottle::default(),
        }
    }

    pub(crate) fn has_worked(&self) -> bool {
        self.has_worked.load(Ordering::Relaxed)
    }

    pub(crate) fn is_down(&self) -> bool {
        self.outages.any()
    }

    /// Returns how long the broker has been down without a successful fetch.
    pub(crate) fn fetch_outage_duration(&self) -> Duration {
        let failing = self.failing_fetches.lock();
        failing
            .as_ref()
            .map_or(Duration::ZERO, |failing| failing.since.elapsed())
    }

    pub(crate) fn begin_outage(&self) -> Outage {
        self.outages.begin(meter::broker_outage(&self.group))
    }

    pub(crate) fn warn(&self, error: &Error) {
        if self.warnings.allows(WARNING_INTERVAL) {
            tracing::warn!(error = error.details(), "the broker is unavailable; trying again");
        }
    }

    /// Awaits a fetch and records its result. Returns `Ok(None)` during an outage, and an error only if it is
    /// [fatal](is_fatal).
    pub(crate) async fn watch_fetch<R>(&self, fetch: impl Future<Output = Result<R>> + Unpin) -> Result<Option<R>> {
        let report = || self.record_fetch_failure(&no_response_error(FETCH_OUTAGE_THRESHOLD));
        // The async block defers creating the timer, so a fetch that is ready immediately never pays for one.
        match with_overdue_alarm(fetch, async { sleep(FETCH_OUTAGE_THRESHOLD).await }, report).await {
            Ok(fetched) => {
                self.has_worked.store(true, Ordering::Relaxed);
                *self.failing_fetches.lock() = None;
                Ok(Some(fetched))
            }
            Err(error) if is_fatal(&error, self.has_worked()) => Err(error),
            Err(error) => {
                self.record_fetch_failure(&error);
                Ok(None)
            }
        }
    }

    fn record_fetch_failure(&self, error: &Error) {
        self.warn(error);
        self.record_signal(HealthSignal::FailedFetch);
        // Register the outage again from this task. If the ping task started it, a thread-local metrics recorder would
        // not have seen the gauge.
        if let Some(failing) = &mut *self.failing_fetches.lock() {
            failing.outage = self.begin_outage();
        }
    }

    /// Records a failed fetch or ping, starting an outage if needed. Returns the previous signal, or `latest` if the
    /// outage is new.
    fn record_signal(&self, latest: HealthSignal) -> HealthSignal {
        let begin = || FetchOutage {
            since: Instant::now(),
            latest,
            outage: self.begin_outage(),
        };
        mem::replace(
            &mut self.failing_fetches.lock().get_or_insert_with(begin).latest,
            latest,
        )
    }

    /// Records that the consumer is not fetching at the moment. No fetch can end the outage then, so a successful ping
    /// ends it instead.
    pub(crate) fn record_not_fetching(&self) {
        self.failing_fetches
            .lock()
            .take_if(|failing| failing.latest == HealthSignal::SuccessfulPing);
    }

    /// Pings the broker, in an endless loop.
    pub(crate) async fn ping_loop(self: Arc<Self>, broker: Arc<AnyBroker>) {
        // Pings hold a separate outage, because a fetch can succeed from the client's buffer while the broker is down.
        let mut outage = None;
        loop {
            sleep(PING_INTERVAL).await;
            let mut report = |error: &Error| {
                // Skip the warning if fetches are failing too, because their errors are more informative.
                if self.record_signal(HealthSignal::FailedPing) != HealthSignal::FailedFetch {
                    self.warn(error);
                }
                outage.get_or_insert_with(|| self.begin_outage());
            };
            if let Err(error) = with_overdue_alarm(broker.ping(), sleep(OUTAGE_THRESHOLD), || {
                report(&no_response_error(OUTAGE_THRESHOLD));
            })
            .await
            {
                report(&error);
                continue;
            }
            outage = None;
            if let Some(failing) = &mut *self.failing_fetches.lock() {
                failing.latest = HealthSignal::SuccessfulPing;
            }
        }
    }
}

fn no_response_error(duration: Duration) -> Error {
    Error::new(
        ErrorKind::Unavailable,
        format!("the broker has not answered for {duration:?}"),
    )
}
