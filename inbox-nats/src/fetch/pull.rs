//! [`Puller`] sends pull requests within the consumer's server-side limits, and diagnoses those that fail.

use std::collections::HashSet;
use std::ops::RangeInclusive;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_nats::Client;
use async_nats::jetstream::Context;
use async_nats::jetstream::consumer::pull::{BatchConfig, BatchError, BatchErrorKind};
use async_nats::jetstream::consumer::{Config, Info, PullConsumer};
use async_nats::jetstream::context::ConsumerInfoErrorKind;
use inbox_consumer::{FetchLimit, Fetched, IdSource};
use inbox_core::input::matches_pattern;
use inbox_core::{BoxError, Error, ErrorKind, Message, Result};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::replies::Replies;
use super::stall::StallWarning;
use super::stream_end::StreamEndCheck;
use crate::connection::{API_TIMEOUT, Connection, RECHECK_DELAY, Reconnector, is_cluster_unavailable};
use crate::delivery::convert::convert;
use crate::delivery::numbers::DeliveryNumbers;
use crate::delivery::receipt::{REPLY_TIMEOUT, Receipt};
use crate::settings;
use crate::settings::streams::StreamMonitor;

/// How long a pull request waits for a message. It is short because, once `max_ack_pending` is reached, the server
/// keeps a partly filled request open until it expires.
pub(crate) const PULL_WAIT: Duration = Duration::from_millis(100);

/// Maximum bytes per pull request. The server disconnects a client once it has buffered 64 MiB for it.
const MAX_BYTES: usize = 8 << 20;

#[derive(Debug)]
pub(crate) struct Puller {
    consumer: PullConsumer,
    pub(crate) ids: IdSource,
    pub(crate) shared: Arc<SharedState>,
    /// The NATS client, taken from the first delivery because `PullConsumer` does not expose it.
    client: OnceLock<Arc<Client>>,
    /// The client of the application's JetStream context, used until the first delivery sets `client`.
    context_client: OnceLock<Client>,
    reconnector: Reconnector,
    streams: StreamMonitor,
    end_check: StreamEndCheck,
    stall: Mutex<StallWarning>,
    /// Warnings about the consumer's settings that were already logged, so that each appears only once.
    warnings: Mutex<HashSet<settings::ConsumerRisk>>,
    /// The reply subscription to reuse for the next pull. We keep it only if the previous request completed. Otherwise
    /// the server could still send that request's messages to the subscription while nobody is reading it.
    replies: Mutex<Option<Replies>>,
    limits: Mutex<Limits>,
    unreadable: Mutex<UnreadableMessage>,
    last_delivery: Mutex<Option<u64>>,
    /// When a pull request last succeeded.
    succeeded_at: Mutex<Option<Instant>>,
}

/// State that the puller collects from deliveries and shares with the checkpoint log (`StreamLog`).
#[derive(Debug, Default)]
pub(crate) struct SharedState {
    /// The JetStream context, which `PullConsumer` does not expose. Set by `JetStream::context`, or else taken from the
    /// first delivery.
    pub(crate) context: OnceLock<Context>,
    pub(crate) deliveries: Mutex<DeliveryNumbers>,
}

/// The size and expiry of one pull request.
#[derive(Debug, Clone, Copy)]
struct Limits {
    messages: usize,
    /// 0 means no limit.
    bytes: usize,
    wait: Duration,
}

/// How strongly we suspect that the stream contains a message with a non-UTF-8 header.
///
/// async-nats closes the connection every time such a message is delivered, which also loses the rest of the batch. All
/// we see is a pull request without a response, so we have to infer the cause.
#[derive(Debug, Clone, Copy)]
enum UnreadableMessage {
    NotSuspected,
    /// A pull got no response. The fields are the consumer's ack floor and its total number of deliveries at that time.
    Possible {
        ack_floor: u64,
        deliveries: u64,
    },
    /// A second pull got no response. Since the first, the server has sent more deliveries, but the ack floor has not
    /// moved. We pull one message at a time until `until`, so that good messages are not lost in the same batch as the
    /// unreadable one.
    Likely {
        until: Instant,
    },
}

/// How a pull request ended.
enum PullOutcome {
    Complete,
    /// The request failed with an error. The server also returns one if the next message exceeds the request's byte
    /// limit.
    Rejected(BoxError),
    NoResponse,
    /// The NATS client has shut down permanently.
    Closed,
}

impl Limits {
    fn from_config(config: &Config) -> Self {
        let limit = |setting: i64| {
            usize::try_from(setting)
                .ok()
                .filter(|limit| *limit > 0)
                .unwrap_or(usize::MAX)
        };
        Self {
            messages: limit(config.max_batch)
                .min(limit(config.max_ack_pending))
                .min(i32::MAX as usize),
            bytes: limit(config.max_bytes).min(MAX_BYTES),
            wait: if config.max_expires.is_zero() {
                PULL_WAIT
            } else {
                config.max_expires.min(PULL_WAIT)
            },
        }
    }
}

impl Puller {
    pub(crate) fn new(consumer: PullConsumer) -> Self {
        let limits = Mutex::new(Limits::from_config(&consumer.cached_info().config));
        let puller = Self {
            consumer,
            ids: IdSource::header("Nats-Msg-Id"),
            shared: Arc::default(),
            client: OnceLock::new(),
            context_client: OnceLock::new(),
            reconnector: Reconnector::default(),
            streams: StreamMonitor::default(),
            end_check: StreamEndCheck::default(),
            stall: Mutex::default(),
            warnings: Mutex::default(),
            replies: Mutex::new(None),
            limits,
            unreadable: Mutex::new(UnreadableMessage::NotSuspected),
            last_delivery: Mutex::new(None),
            succeeded_at: Mutex::new(None),
        };
        puller.warn_about_settings(puller.consumer.cached_info());
        puller
    }

    fn warn_about_settings(&self, info: &Info) {
        for warning in settings::consumer_warnings(info).filter(|warning| self.warnings.lock().insert(*warning)) {
            warning.warn(&info.stream_name, &info.name);
        }
    }

    /// Returns the consumer info that was cached at startup.
    pub(crate) fn initial_info(&self) -> &Info {
        self.consumer.cached_info()
    }

    pub(crate) fn source(&self) -> String {
        let Info { stream_name, name, .. } = self.consumer.cached_info();
        format!("JetStream consumer {name:?} of stream {stream_name}")
    }

    /// Names the stream, if the consumer's filter selects `subject`. Consumers that divide a stream by subject then
    /// leave each other's retries alone, while a renamed or ephemeral consumer keeps its own.
    pub(crate) fn source_of(&self, subject: &str) -> Option<String> {
        let Info {
            stream_name, config, ..
        } = self.consumer.cached_info();
        let filters = config.filter_subjects.iter().chain([&config.filter_subject]);
        let mut filters = filters.filter(|filter| !filter.is_empty()).peekable();
        let is_selected = filters.peek().is_none() || filters.any(|filter| matches_pattern(filter, subject));
        is_selected.then(|| format!("JetStream stream {stream_name}"))
    }

    /// Returns `STREAM.CONSUMER`.
    pub(crate) fn name(&self) -> String {
        let info = self.consumer.cached_info();
        format!("{}.{}", info.stream_name, info.name)
    }

    /// Returns the range of ack deadlines that the server may apply. If the consumer has a `backoff` list, the server
    /// uses those values instead of `ack_wait`.
    pub(crate) fn ack_waits(&self) -> RangeInclusive<Duration> {
        let Config { backoff, ack_wait, .. } = &self.consumer.cached_info().config;
        *backoff.iter().min().unwrap_or(ack_wait)..=*backoff.iter().max().unwrap_or(ack_wait)
    }

    pub(crate) fn is_one_by_one(&self) -> bool {
        matches!(*self.unreadable.lock(), UnreadableMessage::Likely { until } if Instant::now() < until)
    }

    pub(crate) fn succeeded_recently(&self) -> bool {
        self.succeeded_at
            .lock()
            .is_some_and(|time| time.elapsed() < REPLY_TIMEOUT)
    }

    /// Waits briefly for a message, then returns all available messages up to `limit`.
    pub(crate) async fn pull(&self, limit: FetchLimit) -> Result<Vec<Fetched<Receipt>>> {
        let mut limits = *self.limits.lock();
        limits.messages = if self.is_one_by_one() {
            1
        } else {
            limits.messages.min(limit.messages)
        };
        limits.bytes = limits.bytes.min(limit.bytes);
        let mut messages = Vec::with_capacity(limits.messages.min(1_000));
        let connection = self.connection();
        let mut outcome = self.request(limits, &mut messages).await;
        if messages.is_empty()
            && matches!(outcome, PullOutcome::NoResponse)
            && Box::pin(self.may_have_expired(connection)).await
        {
            outcome = Box::pin(self.retry_without_wait(&mut messages)).await;
        }
        if messages.is_empty() && matches!(outcome, PullOutcome::Rejected(_)) {
            // Either the next message exceeds the request's byte limit, or the consumer's limits have changed. Reload
            // the limits, and retry for one message of any size.
            let wait = Limits::from_config(&self.info().await?.config).wait;
            outcome = self
                .request(
                    Limits {
                        messages: 1,
                        bytes: 0,
                        wait,
                    },
                    &mut messages,
                )
                .await;
        }
        if matches!(outcome, PullOutcome::Complete) || !messages.is_empty() {
            self.record_success();
        }
        if let Some(last) = messages.last() {
            *self.last_delivery.lock() = Some(last.receipt.delivery);
        }
        if let Some(context) = self.shared.context.get() {
            self.streams
                .record(context, &self.consumer.cached_info().stream_name, "");
        }
        // An empty payload with a `Nats-Msg-Size` header suggests that someone has enabled the consumer's
        // `headers_only` setting. `self.info()` fails if that setting is on, so handlers never get messages without
        // their payloads.
        let is_stripped =
            |message: &Message| message.payload.is_empty() && message.headers.get("Nats-Msg-Size").is_some();
        if messages.iter().any(|fetched| is_stripped(&fetched.message)) {
            self.info().await?;
        }
        let error = match outcome {
            PullOutcome::Complete => return Ok(messages),
            PullOutcome::Rejected(_) if !messages.is_empty() => return Ok(messages),
            PullOutcome::Rejected(error) => {
                let text = format!(
                    "the NATS server refused a request for messages of {}: {error}",
                    self.name()
                );
                Error::new(ErrorKind::Unavailable, text).with_source(error)
            }
            PullOutcome::NoResponse => self.diagnose_no_response().await,
            // Stop the consumer. We cannot recover, because only the application can create a new client.
            PullOutcome::Closed => Error::new(
                ErrorKind::Broker,
                "the NATS client is closed; do not drain it while the consumer runs, and leave \
                 `max_reconnects` unlimited",
            ),
        };
        self.end_check.record_failure();
        if messages.is_empty() { Err(error) } else { Ok(messages) }
    }

    fn record_success(&self) {
        *self.succeeded_at.lock() = Some(Instant::now());
        if let Some((context, connection)) = self.shared.context.get().zip(self.connection()) {
            self.end_check
                .record_success(connection.number, context, &self.consumer);
        }
    }

    fn connection(&self) -> Option<Connection<'_>> {
        if let Some(client) = self.client.get() {
            return Some(Connection::of(client));
        }
        let context = self.shared.context.get()?;
        Some(Connection::of(self.context_client.get_or_init(|| context.client())))
    }

    async fn request(&self, limits: Limits, messages: &mut Vec<Fetched<Receipt>>) -> PullOutcome {
        let request = BatchConfig {
            batch: limits.messages,
            max_bytes: if limits.messages == 1 { 0 } else { limits.bytes },
            expires: Some(limits.wait),
            no_wait: true,
            ..BatchConfig::default()
        };
        let earlier = self.replies.lock().take();
        let mut replies = match timeout(REPLY_TIMEOUT, Replies::request(earlier, &self.consumer, request)).await {
            Ok(Ok(replies)) => replies,
            // Subscribing does not wait for the server, so it fails only if the client's background task has exited.
            Ok(Err(error)) if error.downcast_ref().map(BatchError::kind) == Some(BatchErrorKind::Subscribe) => {
                return PullOutcome::Closed;
            }
            Ok(Err(error)) => return PullOutcome::Rejected(error),
            Err(_elapsed) => return PullOutcome::NoResponse,
        };
        loop {
            // Avoid the cost of creating timers when a message is ready. `biased` polls `replies` first, and each
            // `async` block creates its timer only when it is polled.
            let next = tokio::select! {
                biased;
                next = replies.next() => next,
                () = async { sleep(limits.wait + REPLY_TIMEOUT).await } => return PullOutcome::NoResponse,
                true = async { Box::pin(self.has_expired(limits.wait, messages.last())).await } => return PullOutcome::Complete,
            };
            self.stall.lock().reset();
            match next {
                Ok(Some(message)) => {
                    let fetched = convert(message, &self.ids, &self.client);
                    messages.extend(fetched.inspect(|fetched| self.shared.deliveries.lock().record(fetched)));
                    // Record the delivery before setting the context. Once the context is set, the checkpoint code can
                    // run concurrently, and it needs to see this first delivery in `shared.deliveries`.
                    self.shared.context.get_or_init(|| message.context.clone());
                }
                Ok(None) => break,
                Err(error) => return PullOutcome::Rejected(error),
            }
        }
        *self.replies.lock() = Some(replies);
        PullOutcome::Complete
    }

    /// Waits until a pull request is overdue, and returns whether it has merely expired on the server.
    ///
    /// nats-server 2.9 sends no response if a request expires just as a message becomes available for it. We recognize
    /// this from the consumer info: no request is waiting, and we have received the server's latest delivery.
    async fn has_expired(&self, wait: Duration, last: Option<&Fetched<Receipt>>) -> bool {
        sleep(wait + PULL_WAIT).await;
        // Find the number of our latest delivery. `take` clears the stored number, so if the next pull also gets no
        // response, we return `false`. Otherwise a missing permission, which also causes no response, would pass for an
        // expiry forever.
        let Some(seen) = last
            .map(|last| last.receipt.delivery)
            .or_else(|| self.last_delivery.lock().take())
        else {
            return false;
        };
        self.info()
            .await
            .is_ok_and(|info| info.num_waiting == 0 && info.delivered.consumer_sequence == seen)
    }

    /// Retries a pull that got no response, this time asking the server to respond at once. The first request may have
    /// expired without a response. The retry has no expiry time, so it cannot fail in that way.
    async fn retry_without_wait(&self, messages: &mut Vec<Fetched<Receipt>>) -> PullOutcome {
        // The stream's server may have restarted and lost messages, even though our connection stayed open. Schedule a
        // check of whether the consumer's position is now past the end of the stream.
        self.end_check.record_failure();
        let no_wait = Limits {
            messages: 1,
            bytes: 0,
            wait: Duration::ZERO,
        };
        match self.request(no_wait, messages).await {
            PullOutcome::NoResponse if self.is_ack_window_full().await => PullOutcome::Complete,
            outcome => outcome,
        }
    }

    /// Returns whether the number of unacked messages has reached `max_ack_pending`. In that state, the server may not
    /// respond to pull requests at all. Logs a warning if the state persists without any acks.
    ///
    /// Always returns `false` before our first successful pull. At that point, a missing permission is the more likely
    /// reason for getting no response.
    async fn is_ack_window_full(&self) -> bool {
        let is_full = |info: &Info| {
            usize::try_from(info.config.max_ack_pending).is_ok_and(|max| max > 0 && info.num_ack_pending >= max)
        };
        if self.succeeded_at.lock().is_none() {
            return false;
        }
        let Some(info) = self.info().await.ok().filter(is_full) else {
            return false;
        };
        self.stall.lock().record_silence(&info);
        true
    }

    /// Returns whether a pull that got no response may simply have expired. Returns `false` if the connection was lost.
    ///
    /// This is the fallback for when several instances share the consumer. [`has_expired`](Self::has_expired) then
    /// misses expiries, because it relies on the server's request and delivery counts, which include the other
    /// instances.
    async fn may_have_expired(&self, connection: Option<Connection<'_>>) -> bool {
        if let Some(connection) = connection {
            return connection.is_open();
        }
        // We have no client yet, so we cannot see whether the connection is open. Check for one known cause of lost
        // connections instead: async-nats disconnects whenever it receives a message with a non-UTF-8 header.
        let Ok(info) = self.info().await else { return false };
        self.check_for_unreadable(&info);
        !self.is_one_by_one()
    }

    /// Called after a pull got no response. Updates our guess of whether the cause is a [message with a non-UTF-8
    /// header](UnreadableMessage), which makes async-nats close the connection.
    fn check_for_unreadable(&self, info: &Info) {
        let floor = info.ack_floor.stream_sequence;
        let delivered = info.delivered.consumer_sequence;
        let mut unreadable = self.unreadable.lock();
        let is_repeated = match *unreadable {
            UnreadableMessage::NotSuspected => false,
            UnreadableMessage::Possible { ack_floor, deliveries } => ack_floor == floor && deliveries < delivered,
            UnreadableMessage::Likely { until } => Instant::now() < until,
        };
        *unreadable = match (info.num_ack_pending, is_repeated) {
            (0, _) => UnreadableMessage::NotSuspected,
            (_, false) => UnreadableMessage::Possible {
                ack_floor: floor,
                deliveries: delivered,
            },
            (_, true) => UnreadableMessage::Likely {
                until: Instant::now() + 2 * *self.ack_waits().start() + REPLY_TIMEOUT,
            },
        };
    }

    async fn diagnose_no_response(&self) -> Error {
        match self.info().await {
            Ok(info) => self.check_for_unreadable(&info),
            Err(error) => return error,
        }
        let text = format!(
            "the NATS server did not deliver messages; if this repeats, check that this user may publish to \
             $JS.API.CONSUMER.MSG.NEXT.{} and subscribe to _INBOX.>, and delete messages whose headers are not UTF-8",
            self.name()
        );
        Error::new(ErrorKind::Unavailable, text)
    }

    /// Fetches the current consumer info, checks its settings, and updates our pull limits from it.
    pub(crate) async fn info(&self) -> Result<Info> {
        let info = match self.request_info().await {
            Err(error) if error.kind() == ErrorKind::Broker => {
                sleep(RECHECK_DELAY).await;
                self.request_info().await?
            }
            info => info?,
        };
        if let Some(problem) = settings::unsuitable(&info) {
            return Err(Error::new(ErrorKind::Broker, problem));
        }
        self.warn_about_settings(&info);
        *self.limits.lock() = Limits::from_config(&info.config);
        Ok(info)
    }

    async fn request_info(&self) -> Result<Info> {
        let connection = self.connection();
        let error = match timeout(API_TIMEOUT, self.consumer.get_info()).await {
            Ok(Ok(info)) => return Ok(info),
            Ok(Err(error)) => error,
            Err(_elapsed) => ConsumerInfoErrorKind::TimedOut.into(),
        };
        self.end_check.record_failure();
        let needs_reconnect = match error.kind() {
            ConsumerInfoErrorKind::JetStream(response) => is_cluster_unavailable(&response),
            kind => kind == ConsumerInfoErrorKind::TimedOut,
        };
        if let Some(connection) = connection.filter(|_| needs_reconnect) {
            self.reconnector.reconnect(connection).await;
        }
        let Info { stream_name, name, .. } = self.consumer.cached_info();
        let (kind, text) = match error.kind() {
            ConsumerInfoErrorKind::NotFound | ConsumerInfoErrorKind::StreamNotFound => (
                ErrorKind::Broker,
                format!("the consumer {name} of stream {stream_name} was deleted; create it again"),
            ),
            ConsumerInfoErrorKind::TimedOut => {
                let text = format!(
                    "the NATS server does not answer; if it is running, check that this user may publish to \
                     $JS.API.CONSUMER.INFO.{stream_name}.{name} and subscribe to _INBOX.>"
                );
                (ErrorKind::Unavailable, text)
            }
            _ => (
                ErrorKind::Unavailable,
                format!("the NATS server is unavailable: {error}"),
            ),
        };
        Err(Error::new(kind, text).with_source(error))
    }
}
