//! [`StoreHealth`]: tracks the availability of a shard's store, and retries requests through outages.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use inbox_core::for_consumers::meter;
use inbox_core::store::internal::LogThrottle;
use inbox_core::{ConsumerGroup, Error, ErrorKind, Key, MessageId, Result, Transactions};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::effects::EffectTracker;
use super::space::SpaceMonitor;
use super::{OUTAGE_THRESHOLD, Outage, OutageCounter, is_fatal, with_overdue_alarm};
use crate::engine::store::{AnyInbox, with_store_timeout};

const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// How often the cause of an outage is logged.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// We ping the store after this long without a response. Most consumers never need to ping, because they already query
/// the store more often than this to see whether an operator has paused them.
const IDLE_BEFORE_PING: Duration = Duration::from_secs(3);

/// The time between two pings in an outage.
const PING_RETRY_DELAY: Duration = Duration::from_secs(1);

pub(crate) struct StoreHealth {
    group: ConsumerGroup,
    has_started: AtomicBool,
    /// The number of requests that wait for the end of an outage.
    waiters: AtomicUsize,
    last_response_at: Mutex<Instant>,
    /// Counts the requests that have failed or are hanging, and have not succeeded since.
    request_outages: OutageCounter,
    /// Counts the messages whose latest transaction failed because of the store. We ignore this count while an operator
    /// has paused the group, because no message is retried then, so the count could not drop.
    message_outages: OutageCounter,
    pub(crate) effects: EffectTracker,
    pub(crate) space: SpaceMonitor,
    warnings: LogThrottle,
    /// Throttles the `store_not_responding` warning. A hanging request triggers that warning first, and fails with an
    /// error later. With one shared throttle, the first warning would suppress the error.
    no_response_warnings: LogThrottle,
    shutdown: CancellationToken,
}

impl StoreHealth {
    pub(crate) fn new(group: ConsumerGroup, shutdown: CancellationToken) -> Self {
        Self {
            group,
            has_started: AtomicBool::new(false),
            waiters: AtomicUsize::new(0),
            last_response_at: Mutex::new(Instant::now()),
            request_outages: OutageCounter::default(),
            message_outages: OutageCounter::default(),
            effects: EffectTracker::default(),
            space: SpaceMonitor::default(),
            warnings: LogThrottle::default(),
            no_response_warnings: LogThrottle::default(),
            shutdown,
        }
    }

    /// Records that the store has passed the startup checks.
    pub(crate) fn mark_started(&self) {
        self.has_started.store(true, Ordering::Relaxed);
    }

    /// Returns whether it is worth sending work to the store.
    pub(crate) fn is_available(&self) -> bool {
        self.has_started.load(Ordering::Relaxed) && !self.has_waiters()
    }

    /// Returns whether a request waits for the end of an outage.
    pub(crate) fn has_waiters(&self) -> bool {
        self.waiters.load(Ordering::Relaxed) > 0
    }

    /// Returns whether the store is unavailable, is not responding, or serves some requests but rejects others.
    pub(crate) fn is_down(&self, is_paused: bool) -> bool {
        let rejects_messages = self.space.is_exhausted() || self.message_outages.any();
        !self.is_available() || self.request_outages.any() || (!is_paused && rejects_messages)
    }

    pub(crate) fn is_fatal(&self, error: &Error) -> bool {
        is_fatal(error, self.has_started.load(Ordering::Relaxed))
    }

    /// Records that a request succeeded.
    pub(crate) fn record_response(&self) {
        *self.last_response_at.lock() = Instant::now();
    }

    /// Logs a store error that blocks a message. The store counts as down until the returned guard is dropped, so keep
    /// the guard until the message makes progress.
    pub(crate) fn report(&self, error: &Error) -> Outage {
        self.warn(error);
        self.message_outages.begin(meter::store_outage(&self.group))
    }

    /// Logs a failed request and starts an outage. Pass the returned guard to [`watch`](Self::watch) when retrying the
    /// request.
    pub(crate) fn report_request_failure(&self, error: &Error) -> Outage {
        self.warn(error);
        self.request_outages.begin(meter::store_outage(&self.group))
    }

    fn warn(&self, error: &Error) {
        if self.warnings.allows(WARNING_INTERVAL) {
            tracing::warn!(
                code = "store_unavailable",
                error = error.details(),
                help = "If this persists, check `error`, and run `inbox check`. Processing resumes by itself.",
                "the database is unavailable, retrying; messages are delayed but not lost"
            );
        }
    }

    /// Awaits a request, and reports an outage if no request to the store succeeds for [`OUTAGE_THRESHOLD`] meanwhile.
    /// The guard for that outage is put in `outage`, which is cleared if the request succeeds.
    ///
    /// A slow request starts no outage while other requests succeed, because it is then just waiting for a lock or a
    /// pooled connection.
    pub(crate) async fn watch<R>(
        &self,
        request: impl Future<Output = Result<R>> + Unpin,
        outage: &mut Option<Outage>,
    ) -> Result<R> {
        let report = || {
            if self.no_response_warnings.allows(WARNING_INTERVAL) {
                tracing::warn!(
                    code = "store_not_responding",
                    group = %self.group,
                    help = "Check that the database is running, and that the connection pool has a free connection.",
                    "the database has not responded for {OUTAGE_THRESHOLD:?}; messages are delayed but not lost"
                );
            }
            *outage = Some(self.request_outages.begin(meter::store_outage(&self.group)));
        };
        let response = with_overdue_alarm(request, self.wait_for_silence(OUTAGE_THRESHOLD), report).await?;
        self.record_response();
        self.end_outage(outage);
        Ok(response)
    }

    fn end_outage(&self, outage: &mut Option<Outage>) {
        if outage.take().map(drop).is_some() && !self.request_outages.any() {
            tracing::info!("the store is available again");
            self.warnings.reset();
            self.no_response_warnings.reset();
        }
    }

    /// Waits until `duration` passes without a successful request. Each success restarts the wait.
    async fn wait_for_silence(&self, duration: Duration) {
        let mut since = Instant::now();
        loop {
            sleep_until(since + duration).await;
            let last_response_at = *self.last_response_at.lock();
            if last_response_at <= since {
                return;
            }
            since = last_response_at;
        }
    }

    /// Pings the store whenever no other request has succeeded recently. Never returns.
    pub(crate) async fn ping_loop(self: Arc<Self>, inbox: AnyInbox) {
        loop {
            self.wait_for_silence(IDLE_BEFORE_PING).await;
            let (started_at, mut outage) = (Instant::now(), None);
            let is_silent = || *self.last_response_at.lock() < started_at;
            while is_silent() {
                let request = Box::pin(with_store_timeout(&inbox, ping(&inbox)));
                match self.watch(request, &mut outage).await {
                    Err(error) if is_silent() => {
                        outage = Some(self.report_request_failure(&error));
                        sleep(PING_RETRY_DELAY).await;
                    }
                    _ => {}
                }
            }
            self.end_outage(&mut outage);
        }
    }

    /// Waits until the store can process messages.
    pub(crate) async fn wait_for(&self, inbox: &AnyInbox) -> Result<()> {
        self.retry(|| with_store_timeout(inbox, inbox.probe())).await
    }

    /// Retries a request until it succeeds, its error is [fatal](is_fatal), or shutdown begins.
    pub(crate) async fn retry<R, F: Future<Output = Result<R>>>(&self, request: impl Fn() -> F) -> Result<R> {
        self.retry_until(request, &self.shutdown).await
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
        self.retry_until(request, &CancellationToken::new()).await
    }

    async fn retry_until<R, F: Future<Output = Result<R>>>(
        &self,
        request: impl Fn() -> F,
        stop: &CancellationToken,
    ) -> Result<R> {
        let started = Instant::now();
        let (mut waiting, mut outage) = (None, None);
        loop {
            match self.watch(Box::pin(request()), &mut outage).await {
                Ok(response) => return Ok(response),
                Err(error) if self.is_fatal(&error) || stop.is_cancelled() => return Err(error),
                Err(error) if error.kind() == ErrorKind::Conflict => {}
                Err(error) => {
                    waiting.get_or_insert_with(|| WaiterGuard::new(&self.waiters));
                    outage = Some(self.report_request_failure(&error));
                }
            }
            let delay = (started.elapsed() / 2).clamp(MIN_BACKOFF, MAX_BACKOFF);
            stop.run_until_cancelled(sleep(delay)).await;
        }
    }
}

/// Makes the cheapest request that is sure to reach the server. Just beginning a transaction is not enough, because
/// that may send nothing to the server.
async fn ping(inbox: &AnyInbox) -> Result<()> {
    let Some(store) = inbox.store().pending() else {
        return inbox.probe().await;
    };
    let key = Key::new(inbox.group().clone(), MessageId::new("ping")?);
    store.find_pending(&key).await.map(drop)
}

/// Counts a request as waiting until it is dropped.
struct WaiterGuard<'h>(&'h AtomicUsize);

impl<'h> WaiterGuard<'h> {
    fn new(count: &'h AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(count)
    }
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
