//! Outages: [`StoreHealth`] waits for the store, and [`BrokerHealth`] knows how long the broker has failed.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use inbox_core::for_consumers::meter;
use inbox_core::{ConsumerGroup, Error, ErrorKind, Inbox, Result, Transactions, for_consumers};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

const SHORTEST_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_PAUSE: Duration = Duration::from_secs(5);

/// A relay can fail with each batch, if one of its destinations is full.
const WARNING_INTERVAL: Duration = Duration::from_millis(900);

pub(crate) struct StoreHealth {
    group: ConsumerGroup,
    /// The number of requests that wait for the end of an outage.
    waiting: AtomicUsize,
    shutdown: CancellationToken,
}

impl StoreHealth {
    pub(crate) const fn new(group: ConsumerGroup, shutdown: CancellationToken) -> Self {
        Self {
            group,
            waiting: AtomicUsize::new(0),
            shutdown,
        }
    }

    pub(crate) fn is_available(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) == 0
    }

    /// Waits until the store can process messages.
    pub(crate) async fn wait_for<S: Transactions>(&self, inbox: &Inbox<S>) -> Result<()> {
        self.ask(|| for_consumers::answer(inbox, inbox.probe())).await
    }

    /// Repeats a request until the store answers, the error is permanent, or the shutdown begins.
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
                    }
                    return Ok(answer);
                }
                Err(error) if !error.is_retryable() || stop.is_cancelled() => return Err(error),
                Err(error) if error.kind() == ErrorKind::Conflict || waiting.is_some() => {}
                Err(error) => waiting = Some((Waiting::new(&self.waiting, &error), meter::store_outage(&self.group))),
            }
            let pause = (started.elapsed() / 2).clamp(SHORTEST_PAUSE, LONGEST_PAUSE);
            stop.run_until_cancelled(sleep(pause)).await;
        }
    }
}

/// Counts a request as waiting until it is dropped.
struct Waiting<'h>(&'h AtomicUsize);

impl<'h> Waiting<'h> {
    fn new(count: &'h AtomicUsize, error: &Error) -> Self {
        if count.fetch_add(1, Ordering::Relaxed) == 0 {
            tracing::warn!(
                error = format!("{error:#}"),
                "the store is unavailable; the consumer waits for it"
            );
        }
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
    outage: Mutex<Option<(Instant, meter::Outage)>>,
    last_warning: Mutex<Option<Instant>>,
}

impl BrokerHealth {
    pub(crate) const fn new(group: ConsumerGroup) -> Self {
        Self {
            group,
            outage: Mutex::new(None),
            last_warning: Mutex::new(None),
        }
    }

    pub(crate) fn failed(&self, error: &Error) {
        let mut last_warning = self.last_warning.lock();
        if last_warning.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL) {
            *last_warning = Some(Instant::now());
            tracing::warn!(error = format!("{error:#}"), "the broker is unavailable; trying again");
        }
        self.outage
            .lock()
            .get_or_insert_with(|| (Instant::now(), meter::broker_outage(&self.group)));
    }

    pub(crate) fn reset(&self) {
        *self.outage.lock() = None;
    }

    pub(crate) fn outage(&self) -> Duration {
        self.outage
            .lock()
            .as_ref()
            .map_or(Duration::ZERO, |(since, _)| since.elapsed())
    }
}
