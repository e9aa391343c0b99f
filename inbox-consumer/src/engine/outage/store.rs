//! [`StoreHealth`]: knows whether the store of a shard works, and waits for it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use inbox_core::for_consumers::meter;
use inbox_core::{ConsumerGroup, Error, ErrorKind, Key, MessageId, Result, Transactions};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::effects::Effects;
use super::space::Space;
use super::{LogInterval, OVERDUE, Outage, Outages, ends_run, with_alarm};
use crate::engine::store::{AnyInbox, with_store_timeout};

const SHORTEST_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_PAUSE: Duration = Duration::from_secs(5);

/// How often the cause of an outage is logged.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// A store that has not answered for this long gets a ping. The looks for a pause come more often, so most get none.
const PING_AFTER_SILENCE: Duration = Duration::from_secs(3);

/// The time between two pings in an outage.
const PING_PAUSE: Duration = Duration::from_secs(1);

pub(crate) struct StoreHealth {
    group: ConsumerGroup,
    has_started: AtomicBool,
    /// The number of requests that wait for the end of an outage.
    waiting: AtomicUsize,
    answered_at: Mutex<Instant>,
    /// Of requests that are repeated until they work.
    of_requests: Outages,
    /// Of messages, which are not repeated during a pause.
    of_messages: Outages,
    pub(crate) effects: Effects,
    pub(crate) space: Space,
    warnings: LogInterval,
    /// Separate, so that they do not hide the error that follows.
    silence_warnings: LogInterval,
    shutdown: CancellationToken,
}

impl StoreHealth {
    pub(crate) fn new(group: ConsumerGroup, shutdown: CancellationToken) -> Self {
        Self {
            group,
            has_started: AtomicBool::new(false),
            waiting: AtomicUsize::new(0),
            answered_at: Mutex::new(Instant::now()),
            of_requests: Outages::default(),
            of_messages: Outages::default(),
            effects: Effects::default(),
            space: Space::default(),
            warnings: LogInterval::default(),
            silence_warnings: LogInterval::default(),
            shutdown,
        }
    }

    /// Notes that the store has passed the checks at the start.
    pub(crate) fn started(&self) {
        self.has_started.store(true, Ordering::Relaxed);
    }

    /// Returns whether it is worth sending work to the store.
    pub(crate) fn is_available(&self) -> bool {
        self.has_started.load(Ordering::Relaxed) && !self.is_awaited()
    }

    /// Returns whether a request waits for the end of an outage.
    pub(crate) fn is_awaited(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0
    }

    /// Returns whether it is unavailable or silent, or answers some requests but refuses others.
    pub(crate) fn is_down(&self, is_paused: bool) -> bool {
        let refuses_messages = self.space.is_exhausted() || self.of_messages.any();
        !self.is_available() || self.of_requests.any() || (!is_paused && refuses_messages)
    }

    pub(crate) fn ends_run(&self, error: &Error) -> bool {
        ends_run(error, self.has_started.load(Ordering::Relaxed))
    }

    /// Notes that a request has worked.
    pub(crate) fn answered(&self) {
        *self.answered_at.lock() = Instant::now();
    }

    /// Logs why a message cannot continue. Keep the result until it does.
    pub(crate) fn report(&self, error: &Error) -> Outage {
        self.warn(error);
        self.of_messages.begin(meter::store_outage(&self.group))
    }

    /// Logs why a request has failed. Pass the result to [`watch`](Self::watch) when you repeat it.
    pub(crate) fn failed(&self, error: &Error) -> Outage {
        self.warn(error);
        self.of_requests.begin(meter::store_outage(&self.group))
    }

    fn warn(&self, error: &Error) {
        if self.warnings.allows(WARNING_INTERVAL) {
            tracing::warn!(
                error = error.details(),
                "the store is unavailable; the consumer waits for it"
            );
        }
    }

    /// Waits for a request. Begins the caller's `outage` if it is overdue, and ends that if it works.
    ///
    /// It is not overdue while other requests work. It then waits for a lock, or for its turn in the pool.
    pub(crate) async fn watch<R>(
        &self,
        request: impl Future<Output = Result<R>> + Unpin,
        outage: &mut Option<Outage>,
    ) -> Result<R> {
        let report = || {
            if self.silence_warnings.allows(WARNING_INTERVAL) {
                tracing::warn!(
                    group = %self.group,
                    "the store has not answered for {OVERDUE:?}; check that it runs, and that the pool has a free connection"
                );
            }
            *outage = Some(self.of_requests.begin(meter::store_outage(&self.group)));
        };
        let answer = with_alarm(request, self.silence(OVERDUE), report).await?;
        self.answered();
        self.end(outage);
        Ok(answer)
    }

    fn end(&self, outage: &mut Option<Outage>) {
        if outage.take().map(drop).is_some() && !self.of_requests.any() {
            tracing::info!("the store is available again");
            self.warnings.reset();
            self.silence_warnings.reset();
        }
    }

    /// Waits until no request has worked for `duration`, counted from now at the earliest.
    async fn silence(&self, duration: Duration) {
        let mut since = Instant::now();
        loop {
            sleep_until(since + duration).await;
            let answered_at = *self.answered_at.lock();
            if answered_at <= since {
                return;
            }
            since = answered_at;
        }
    }

    /// Pings the store whenever no other request shows that it works, in an endless loop.
    pub(crate) async fn keep_pinging(self: Arc<Self>, inbox: AnyInbox) {
        loop {
            self.silence(PING_AFTER_SILENCE).await;
            let (began, mut outage) = (Instant::now(), None);
            let is_silent = || *self.answered_at.lock() < began;
            while is_silent() {
                let request = Box::pin(with_store_timeout(&inbox, ping(&inbox)));
                match self.watch(request, &mut outage).await {
                    Err(error) if is_silent() => {
                        outage = Some(self.failed(&error));
                        sleep(PING_PAUSE).await;
                    }
                    _ => {}
                }
            }
            self.end(&mut outage);
        }
    }

    /// Waits until the store can process messages.
    pub(crate) async fn wait_for(&self, inbox: &AnyInbox) -> Result<()> {
        self.retry(|| with_store_timeout(inbox, inbox.probe())).await
    }

    /// Repeats a request until the store answers, the error [ends the consumer](ends_run), or the shutdown begins.
    pub(crate) async fn retry<R, F: Future<Output = Result<R>>>(&self, request: impl Fn() -> F) -> Result<R> {
        self.repeat(request, &self.shutdown).await
    }

    /// Like [`retry`](Self::retry), but drops the request when the shutdown begins, and then returns `None`.
    pub(crate) async fn retry_until_shutdown<R, F: Future<Output = Result<R>>>(
        &self,
        request: impl Fn() -> F,
    ) -> Result<Option<R>> {
        self.shutdown
            .run_until_cancelled(self.retry_during_shutdown(request))
            .await
            .transpose()
    }

    /// Like [`retry`](Self::retry), but continues during the shutdown.
    pub(crate) async fn retry_during_shutdown<R, F: Future<Output = Result<R>>>(
        &self,
        request: impl Fn() -> F,
    ) -> Result<R> {
        self.repeat(request, &CancellationToken::new()).await
    }

    async fn repeat<R, F: Future<Output = Result<R>>>(
        &self,
        request: impl Fn() -> F,
        stop: &CancellationToken,
    ) -> Result<R> {
        let started = Instant::now();
        let (mut waiting, mut outage) = (None, None);
        loop {
            match self.watch(Box::pin(request()), &mut outage).await {
                Ok(answer) => return Ok(answer),
                Err(error) if self.ends_run(&error) || stop.is_cancelled() => return Err(error),
                Err(error) if error.kind() == ErrorKind::Conflict => {}
                Err(error) => {
                    waiting.get_or_insert_with(|| Waiting::new(&self.waiting));
                    outage = Some(self.failed(&error));
                }
            }
            let pause = (started.elapsed() / 2).clamp(SHORTEST_PAUSE, LONGEST_PAUSE);
            stop.run_until_cancelled(sleep(pause)).await;
        }
    }
}

/// Makes the cheapest request that is sure to reach the server. Beginning a transaction may not.
async fn ping(inbox: &AnyInbox) -> Result<()> {
    let Some(store) = inbox.store().pending() else {
        return inbox.probe().await;
    };
    let key = Key::new(inbox.group().clone(), MessageId::new("ping")?);
    store.find_pending(&key).await.map(drop)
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
