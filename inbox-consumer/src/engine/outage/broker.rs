//! [`BrokerHealth`]: tracks the broker's availability from the results of fetches, pings and publishes.

use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use inbox_core::for_consumers::meter;
use inbox_core::store::internal::LogThrottle;
use inbox_core::{ConsumerGroup, Error, ErrorKind, Result};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::{OUTAGE_THRESHOLD, Outage, OutageCounter, is_fatal, with_overdue_alarm};
use crate::broker::erased::AnyBroker;

/// The minimum time between outage warnings. Without it, an outbox relay that publishes to a full queue could warn on
/// every batch.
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

/// A broker outage that lasts until a fetch succeeds.
///
/// A failed fetch or a failed ping starts it. A successful ping is not enough to end it, because the current fetch may
/// still be hanging.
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

    /// Returns the time since a fetch or ping first failed. Zero if a fetch has succeeded since then, or the outage has
    /// otherwise ended.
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
            tracing::warn!(
                code = "broker_unavailable",
                error = error.details(),
                help = "If this persists, check `error`, the broker and the network. The consumer or relay resumes by \
                        itself.",
                "the broker is unavailable, retrying; messages are delayed"
            );
        }
    }

    /// Awaits a fetch and records its result. If the fetch fails, returns the error if it is [fatal](is_fatal), and
    /// otherwise `Ok(None)`.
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
        // Replace the outage guard, so that this task raises the outage gauge. The ping task may have created the old
        // guard on another thread, where a thread-local metrics recorder would not have seen it.
        if let Some(failing) = &mut *self.failing_fetches.lock() {
            failing.outage = self.begin_outage();
        }
    }

    /// Records that a fetch or ping failed, and starts an outage if none is in progress. Returns the previous fetch or
    /// ping result of this outage, or `latest` if the outage has just started.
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

    /// Called while the consumer is not fetching. Normally only a successful fetch ends a broker outage. With no fetch
    /// to wait for, we end the outage if the latest ping succeeded.
    pub(crate) fn record_not_fetching(&self) {
        self.failing_fetches
            .lock()
            .take_if(|failing| failing.latest == HealthSignal::SuccessfulPing);
    }

    /// Pings the broker, in an endless loop.
    pub(crate) async fn ping_loop(self: Arc<Self>, broker: Arc<AnyBroker>) {
        // This guard reports the broker as down until a ping succeeds. A successful fetch must not clear it, because a
        // fetch can be served from the client's buffer while the broker is down.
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
