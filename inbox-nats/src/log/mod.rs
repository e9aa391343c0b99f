//! [`StreamLog`] implements [`Log`] for a durable consumer. The stream is a single partition, and positions are stream
//! sequences.

mod api;
mod durable;
mod read;
mod resets;

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once};
use std::time::Duration;

use async_nats::jetstream::consumer::Info;
use async_trait::async_trait;
use inbox_consumer::broker::{Excerpt, Log, LogPosition, LogProgress};
use inbox_consumer::{FetchLimit, Fetched, IdSource};
use inbox_core::{Error, ErrorKind, Message, Result};
use tokio::sync::Mutex;
use tokio::time::sleep;

use self::api::Api;
use self::durable::{DurableInfo, Filter, unsupported_setting};
use self::resets::Observation;
use crate::delivery::receipt::Receipt;
use crate::fetch::pull::{PULL_WAIT, SharedState};
use crate::message::convert_stored;

#[derive(Debug)]
pub(crate) struct StreamLog {
    /// The consumer info from startup.
    consumer: Info,
    partition: Arc<str>,
    ids: IdSource,
    shared: Arc<SharedState>,
    /// The consumer info that the last call to `progress` fetched. The next call compares its own response with this
    /// one.
    ///
    /// Calls can be concurrent, one per database shard. The lock is held during the request, so that an older response
    /// cannot replace a newer one.
    last: Mutex<Option<Observation>>,
    /// Whether checkpoints are disabled because of the consumer's settings or the user's permissions.
    ///
    /// Fixing the cause does not clear this flag. A setting such as `max_deliver` may already have moved the server's
    /// ack floor past unprocessed messages, and a checkpoint would then count those messages as processed.
    is_off: AtomicBool,
    is_closed: AtomicBool,
    context_hint: Once,
}

impl StreamLog {
    /// Creates the log. Logs a warning and returns `None` if the consumer's settings rule out checkpoints.
    pub(crate) fn new(consumer: &Info, ids: IdSource, shared: Arc<SharedState>) -> Option<Self> {
        if shared.context.get().is_some() {
            // The application gave us a JetStream context, so we can ask the server for the consumer's position before
            // the first delivery. Turn off the fallback that infers that position from our first deliveries (see
            // `exclusive_from`).
            shared.deliveries.lock().end_exclusive_run();
        }
        let log = Self {
            consumer: consumer.clone(),
            partition: consumer.stream_name.as_str().into(),
            ids,
            shared,
            last: Mutex::default(),
            is_off: AtomicBool::new(false),
            is_closed: AtomicBool::new(false),
            context_hint: Once::new(),
        };
        log.check_settings(&serde_json::to_value(&consumer.config).ok()?);
        (!log.is_off()).then_some(log)
    }

    /// Sets each delivery's log position (its stream sequence) and delivery number (its consumer sequence), unless
    /// checkpoints are disabled.
    pub(crate) fn assign_positions(&self, deliveries: &mut [Fetched<Receipt>]) {
        if self.shared.context.get().is_none() {
            self.context_hint.call_once(|| {
                tracing::info!(
                    stream = self.consumer.stream_name,
                    consumer = self.consumer.name,
                    "lost commits go unnoticed until the first message arrives; call `JetStream::context` to find them at once"
                );
            });
        }
        if self.is_off() {
            return;
        }
        for fetched in deliveries {
            fetched.position = Some(LogPosition {
                partition: Arc::clone(&self.partition),
                position: fetched.receipt.position,
            });
            fetched.number = Some(fetched.receipt.delivery);
        }
    }

    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
    }

    fn is_off(&self) -> bool {
        self.is_off.load(Ordering::Relaxed)
    }

    fn check_settings(&self, config: &serde_json::Value) {
        if let Some(reason) = unsupported_setting(config) {
            self.is_off.store(true, Ordering::Relaxed);
            tracing::warn!(
                code = "checkpoints_unsupported",
                stream = self.consumer.stream_name,
                consumer = self.consumer.name,
                reason,
                help = "Change the setting that `reason` names, then restart. Messages that still have a record are \
                        deduplicated as usual.",
                "a JetStream consumer setting disables checkpoints; messages lost in a database restore are not \
                 reprocessed, and replays can repeat effects"
            );
        }
    }

    fn api(&self) -> Option<Api<'_>> {
        let consumer = &self.consumer;
        self.shared.context.get().map(|context| Api { context, consumer })
    }

    fn reading_api(&self) -> Result<Api<'_>> {
        let text = "cannot read the stream before the first delivery; call `JetStream::context`";
        self.api().ok_or_else(|| Error::new(ErrorKind::Unavailable, text))
    }

    /// Returns the consumer's subject filter. Uses the consumer info that `progress` last fetched, if any, and
    /// otherwise asks the server.
    async fn filter(&self, api: Api<'_>) -> Result<Filter> {
        let reported = self
            .last
            .lock()
            .await
            .as_ref()
            .map(|observation| observation.durable.filter());
        match reported {
            Some(filter) => Ok(filter),
            None => Ok(api.durable().await?.filter()),
        }
    }

    /// Fetches the consumer info, and compares it with `before` to see whether an operator has reset the consumer to
    /// another position. Returns `None` if the consumer's settings now rule out checkpoints.
    async fn observe(&self, api: Api<'_>, before: Option<&Observation>) -> Result<Option<Observation>> {
        if before.is_none() {
            let allowed = api.require_permission().await;
            allowed.inspect_err(|error| self.is_off.store(error.kind() == ErrorKind::Denied, Ordering::Relaxed))?;
        }
        let regressions = self.shared.deliveries.lock().regressions;
        let durable = api.durable().await?;
        self.check_settings(durable.config());
        if self.is_off() {
            return Ok(None);
        }
        let own = *self.shared.deliveries.lock();
        let reset = resets::find(api, before, &durable, own).await?;
        if before.is_some_and(|before| durable.deliveries() < before.durable.deliveries()) {
            self.shared.deliveries.lock().end_exclusive_run();
        }
        Ok(Some(Observation {
            durable,
            regressions,
            reset,
        }))
    }

    /// Returns the stream sequence from which all deliveries went to this client, if known.
    ///
    /// If the application passes no JetStream context, we can only query the server after the first delivery. Suppose
    /// we have received messages 1 to 10 by then. The server only reports that some client got them, so our first
    /// checkpoint would start at 11. Knowing that all ten went to us lets the checkpoint start at 1.
    async fn exclusive_from(&self, durable: &DurableInfo) -> Option<u64> {
        const POLL_INTERVAL: Duration = Duration::from_millis(5);
        // The server's delivery count can be ahead of ours because messages are still in transit to us. Wait up to a
        // second for our count to catch up. If it does not, assume that another client got those messages.
        for _ in 0..10 * PULL_WAIT.as_millis() / POLL_INTERVAL.as_millis() {
            let own = *self.shared.deliveries.lock();
            let from = own.exclusive_from()?;
            if own.last >= durable.deliveries() {
                return Some(from.min(durable.delivered_until()));
            }
            sleep(POLL_INTERVAL).await;
        }
        self.shared.deliveries.lock().end_exclusive_run();
        None
    }

    fn to_progress(&self, Observation { durable, reset, .. }: &Observation) -> LogProgress {
        let created = durable.created();
        let (tenure, since) = match reset {
            Some(reset) => (format!("{created}, reset below {}", reset.floor), reset.start),
            None => (created.into(), durable.start()),
        };
        let mut progress = LogProgress::new(Arc::clone(&self.partition), tenure, durable.floor());
        progress.delivered_until = durable.delivered_until();
        progress.shared_until = durable.delivered_until();
        progress.since = since;
        progress.filter = durable.filter().describe();
        if reset.is_none() {
            progress.first_delivery = durable.first_delivery(self.shared.deliveries.lock().first_ever_position);
        }
        progress.deliveries = durable.can_be_reset().then(|| durable.deliveries());
        progress.last_number = Some(durable.deliveries());
        progress
    }
}

#[async_trait]
impl Log for StreamLog {
    fn subscription(&self) -> String {
        self.consumer.name.clone()
    }

    async fn progress(&self) -> Result<Vec<LogProgress>> {
        // Read `is_closed` before querying the server. In the opposite order, the consumer could ack more messages and
        // close after the query. We would then mark a result as final (`is_over`) although it lacks those acks.
        let is_closed = self.is_closed.load(Ordering::Acquire);
        let mut last = self.last.lock().await;
        if let Some(api) = self.api().filter(|_| !self.is_off())
            && let Some(observation) = self.observe(api, last.as_ref()).await?
        {
            *last = Some(observation);
        }
        let Some(observation) = &*last else {
            return Ok(Vec::new());
        };
        let mut progress = self.to_progress(observation);
        // If checkpoints were disabled, ours will never advance again, and would hold back purges while it stays open.
        // Setting `is_over` closes it.
        progress.is_over = is_closed || self.is_off();
        if let Some(from) = self.exclusive_from(&observation.durable).await {
            progress.shared_until = from;
        }
        Ok(vec![progress])
    }

    async fn read(&self, _partition: &str, positions: Range<u64>, limit: FetchLimit) -> Result<Excerpt> {
        let api = self.reading_api()?;
        read::read(api, &self.filter(api).await?, &self.ids, positions, limit).await
    }

    async fn end(&self, _partition: &str) -> Result<u64> {
        let api = self.reading_api()?;
        read::end(api, &self.filter(api).await?).await
    }

    async fn message_at(&self, _partition: &str, position: u64) -> Result<Option<Message>> {
        let stored = self.reading_api()?.message_at(position).await?;
        let fetched = stored.and_then(|stored| convert_stored(&stored, &self.consumer.stream_name, &self.ids));
        Ok(fetched.map(|fetched| fetched.message))
    }

    fn selects(&self, filter: &str, subject: &str) -> Option<bool> {
        Some(Filter::parse(filter).selects(subject))
    }
}
