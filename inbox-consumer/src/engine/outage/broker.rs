//! [`BrokerHealth`]: knows whether the broker works, from fetches, pings and publications.

use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use inbox_core::for_consumers::meter;
use inbox_core::{ConsumerGroup, Error, ErrorKind, Result};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::{LogInterval, OVERDUE, Outage, Outages, ends_run, with_alarm};
use crate::broker::erased::AnyBroker;

/// A relay can fail with each batch, if one of its destinations is full.
const WARNING_INTERVAL: Duration = Duration::from_millis(900);

const PING_INTERVAL: Duration = Duration::from_secs(2);

/// Longer than for other requests, because a fetch may be a long poll.
const FETCH_OVERDUE: Duration = Duration::from_secs(30);

pub(crate) struct BrokerHealth {
    group: ConsumerGroup,
    outages: Outages,
    failing_fetches: Mutex<Option<FailingFetches>>,
    /// Whether a fetch has ever worked.
    has_worked: AtomicBool,
    warnings: LogInterval,
}

/// Lasts until a fetch works. A failed ping begins it too, because the open fetch may hang for longer than the pings fail.
struct FailingFetches {
    since: Instant,
    latest: Evidence,
    outage: Outage,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Evidence {
    FailedFetch,
    FailedPing,
    AnsweredPing,
}

impl BrokerHealth {
    pub(crate) fn new(group: ConsumerGroup) -> Self {
        Self {
            group,
            outages: Outages::default(),
            failing_fetches: Mutex::new(None),
            has_worked: AtomicBool::new(false),
            warnings: LogInterval::default(),
        }
    }

    pub(crate) fn has_worked(&self) -> bool {
        self.has_worked.load(Ordering::Relaxed)
    }

    pub(crate) fn is_down(&self) -> bool {
        self.outages.any()
    }

    /// Returns for how long the broker has been down without a fetch that has worked.
    pub(crate) fn fetch_outage(&self) -> Duration {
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

    /// Waits for a fetch. Returns `None` in an outage, and only errors that [end the consumer](ends_run).
    pub(crate) async fn watch_fetch<R>(&self, fetch: impl Future<Output = Result<R>> + Unpin) -> Result<Option<R>> {
        let report = || self.fetch_has_failed(&silent(FETCH_OVERDUE));
        // The timer starts only if the broker has no message at hand.
        match with_alarm(fetch, async { sleep(FETCH_OVERDUE).await }, report).await {
            Ok(fetched) => {
                self.has_worked.store(true, Ordering::Relaxed);
                *self.failing_fetches.lock() = None;
                Ok(Some(fetched))
            }
            Err(error) if ends_run(&error, self.has_worked()) => Err(error),
            Err(error) => {
                self.fetch_has_failed(&error);
                Ok(None)
            }
        }
    }

    fn fetch_has_failed(&self, error: &Error) {
        self.warn(error);
        self.note(Evidence::FailedFetch);
        // A ping may have begun the outage in its own task, which a local recorder of metrics does not see.
        if let Some(failing) = &mut *self.failing_fetches.lock() {
            failing.outage = self.begin_outage();
        }
    }

    /// Notes a failure, and returns the evidence before it.
    fn note(&self, latest: Evidence) -> Evidence {
        let begin = || FailingFetches {
            since: Instant::now(),
            latest,
            outage: self.begin_outage(),
        };
        mem::replace(
            &mut self.failing_fetches.lock().get_or_insert_with(begin).latest,
            latest,
        )
    }

    /// Notes that the consumer does not fetch for now. So no fetch can end their outage, and a ping does.
    pub(crate) fn is_not_fetching(&self) {
        self.failing_fetches
            .lock()
            .take_if(|failing| failing.latest == Evidence::AnsweredPing);
    }

    /// Pings the broker, in an endless loop.
    pub(crate) async fn keep_pinging(self: Arc<Self>, broker: Arc<AnyBroker>) {
        // Its own, because a fetch can work with messages that the client already has.
        let mut outage = None;
        loop {
            sleep(PING_INTERVAL).await;
            let mut report = |error: &Error| {
                // The errors of fetches say more.
                if self.note(Evidence::FailedPing) != Evidence::FailedFetch {
                    self.warn(error);
                }
                outage.get_or_insert_with(|| self.begin_outage());
            };
            if let Err(error) = with_alarm(broker.ping(), sleep(OVERDUE), || report(&silent(OVERDUE))).await {
                report(&error);
                continue;
            }
            outage = None;
            if let Some(failing) = &mut *self.failing_fetches.lock() {
                failing.latest = Evidence::AnsweredPing;
            }
        }
    }
}

fn silent(duration: Duration) -> Error {
    Error::new(
        ErrorKind::Unavailable,
        format!("the broker has not answered for {duration:?}"),
    )
}
