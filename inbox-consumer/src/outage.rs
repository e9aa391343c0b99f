//! Outages: [`ends_run`] says which errors are none, [`StoreHealth`] waits for the store, and [`BrokerHealth`] knows how
//! long the broker has failed.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use inbox_core::for_consumers::meter;
use inbox_core::{ConsumerGroup, Error, ErrorKind, Inbox, Result, Transactions, for_consumers};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

const SHORTEST_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_PAUSE: Duration = Duration::from_secs(5);

/// How often the cause of a store's outage is logged.
const STORE_WARNINGS: Duration = Duration::from_secs(30);

/// A transaction that the store refuses is tried again within this time.
const RECENTLY: Duration = Duration::from_secs(2);

/// A relay can fail with each batch, if one of its destinations is full.
const BROKER_WARNINGS: Duration = Duration::from_millis(900);

/// The one rule for which errors of a store or broker end the consumer. All others are outages.
///
/// Before the server has worked, an error probably means a wrong setting. After that, the settings are right, and proxies
/// and administrators produce errors that no list can foresee. So only the server's answer that the tables or the
/// subscription are gone ends the consumer, because the program may create them when it starts again.
pub(crate) fn ends_run(error: &Error, has_worked: bool) -> bool {
    if has_worked {
        matches!(error.kind(), ErrorKind::Schema | ErrorKind::Broker)
    } else {
        !error.is_retryable()
    }
}

/// Lets a warning through at most once per interval.
#[derive(Default)]
struct Throttle(Mutex<Option<Instant>>);

impl Throttle {
    fn allows(&self, interval: Duration) -> bool {
        let mut last = self.0.lock();
        let is_due = last.is_none_or(|last| last.elapsed() >= interval);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }

    fn reset(&self) {
        *self.0.lock() = None;
    }
}

/// The health of one shard.
pub(crate) struct StoreHealth {
    group: ConsumerGroup,
    has_started: AtomicBool,
    /// The number of requests that wait for the end of an outage.
    waiting: AtomicUsize,
    last_failure: Mutex<Option<Instant>>,
    warnings: Throttle,
    shutdown: CancellationToken,
}

impl StoreHealth {
    pub(crate) fn new(group: ConsumerGroup, shutdown: CancellationToken) -> Self {
        Self {
            group,
            has_started: AtomicBool::new(false),
            waiting: AtomicUsize::new(0),
            last_failure: Mutex::new(None),
            warnings: Throttle::default(),
            shutdown,
        }
    }

    /// Notes that the store has passed the checks at the start.
    pub(crate) fn started(&self) {
        self.has_started.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_available(&self) -> bool {
        self.has_started.load(Ordering::Relaxed) && !self.is_awaited()
    }

    /// Returns whether a request waits for the end of an outage.
    pub(crate) fn is_awaited(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0
    }

    /// Returns whether it is unavailable, or answers some requests but refuses others.
    pub(crate) fn has_trouble(&self, now: Instant) -> bool {
        !self.is_available() || self.last_failure.lock().is_some_and(|time| now < time + RECENTLY)
    }

    pub(crate) fn ends_run(&self, error: &Error) -> bool {
        ends_run(error, self.has_started.load(Ordering::Relaxed))
    }

    /// Logs the cause of an outage, and raises its gauge until the result is dropped.
    pub(crate) fn report(&self, error: &Error) -> meter::Outage {
        *self.last_failure.lock() = Some(Instant::now());
        if self.warnings.allows(STORE_WARNINGS) {
            tracing::warn!(
                error = format!("{error:#}"),
                "the store is unavailable; the consumer waits for it"
            );
        }
        meter::store_outage(&self.group)
    }

    /// Waits until the store can process messages.
    pub(crate) async fn wait_for<S: Transactions>(&self, inbox: &Inbox<S>) -> Result<()> {
        self.ask(|| for_consumers::answer(inbox, inbox.probe())).await
    }

    /// Repeats a request until the store answers, the error [ends the consumer](ends_run), or the shutdown begins.
    pub(crate) async fn ask<R, F: Future<Output = Result<R>>>(&self, request: impl Fn() -> F) -> Result<R> {
        self.repeat(request, &self.shutdown).await
    }

    /// Like [`ask`](Self::ask), but continues during the shutdown.
    pub(crate) async fn insist<R, F: Future<Output = Result<R>>>(&self, request: impl Fn() -> F) -> Result<R> {
        self.repeat(request, &CancellationToken::new()).await
    }

    async fn repeat<R, F: Future<Output = Result<R>>>(
        &self,
        request: impl Fn() -> F,
        stop: &CancellationToken,
    ) -> Result<R> {
        let started = Instant::now();
        let mut waiting = None;
        loop {
            match request().await {
                Ok(answer) => {
                    if waiting.is_some() && self.waiting.load(Ordering::Relaxed) == 1 {
                        tracing::info!("the store is available again");
                        self.warnings.reset();
                    }
                    return Ok(answer);
                }
                Err(error) if self.ends_run(&error) || stop.is_cancelled() => return Err(error),
                Err(error) if error.kind() == ErrorKind::Conflict => {}
                Err(error) => waiting = Some((Waiting::new(&self.waiting), self.report(&error))),
            }
            let pause = (started.elapsed() / 2).clamp(SHORTEST_PAUSE, LONGEST_PAUSE);
            stop.run_until_cancelled(sleep(pause)).await;
        }
    }
}

/// Counts a request as waiting until it is dropped.
struct Waiting<'h>(&'h AtomicUsize);

impl<'h> Waiting<'h> {
    fn new(count: &'h AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(count)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Knows since when all requests to the broker have failed.
pub(crate) struct BrokerHealth {
    group: ConsumerGroup,
    outage: Mutex<Option<BrokerOutage>>,
    has_worked: AtomicBool,
    warnings: Throttle,
}

struct BrokerOutage {
    since: Instant,
    last_failure: Instant,
    _gauge: meter::Outage,
}

impl BrokerHealth {
    pub(crate) fn new(group: ConsumerGroup) -> Self {
        Self {
            group,
            outage: Mutex::new(None),
            has_worked: AtomicBool::new(false),
            warnings: Throttle::default(),
        }
    }

    pub(crate) fn ends_run(&self, error: &Error) -> bool {
        ends_run(error, self.has_worked())
    }

    pub(crate) fn has_worked(&self) -> bool {
        self.has_worked.load(Ordering::Relaxed)
    }

    /// Returns how long ago a request has last failed, if none has worked since.
    pub(crate) fn last_failure(&self, now: Instant) -> Option<Duration> {
        self.outage.lock().as_ref().map(|outage| now - outage.last_failure)
    }

    pub(crate) fn worked(&self) {
        self.has_worked.store(true, Ordering::Relaxed);
        self.reset();
    }

    pub(crate) fn failed(&self, error: &Error) {
        if self.warnings.allows(BROKER_WARNINGS) {
            tracing::warn!(error = format!("{error:#}"), "the broker is unavailable; trying again");
        }
        let now = Instant::now();
        let begin = || BrokerOutage {
            since: now,
            last_failure: now,
            _gauge: meter::broker_outage(&self.group),
        };
        self.outage.lock().get_or_insert_with(begin).last_failure = now;
    }

    pub(crate) fn reset(&self) {
        *self.outage.lock() = None;
    }

    pub(crate) fn outage(&self) -> Duration {
        self.outage
            .lock()
            .as_ref()
            .map_or(Duration::ZERO, |outage| outage.since.elapsed())
    }
}
