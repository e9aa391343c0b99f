//! [`Kafka`], the [`Broker`] for a consumer group.

mod clients;

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use inbox_consumer::broker::{KeyScope, Log};
use inbox_consumer::{Broker, Committed, DeliveryOrder, FetchLimit, Fetched, IdSource};
use inbox_core::{BoxError, Error, ErrorKind, Message, Result};
use rdkafka::ClientConfig;
use tokio::sync::watch;
use tokio::time::sleep;

use self::clients::Clients;
use crate::connection::oauth::{Token, TokenProvider};
use crate::connection::openssl::init_openssl;
use crate::delivery::assignment::{Assignment, Receipt};
use crate::delivery::partition::Partition;
use crate::fetch::state::{ConsumerState, Phase, spawn};
use crate::log::KafkaLog;
use crate::log::reader::Reader;
use crate::message::ID_HEADER;
use crate::settings;
use crate::settings::subscription::{Subscription, TopicMatcher};

/// How long a fetch waits for the first message.
const FETCH_WAIT: Duration = Duration::from_millis(250);

/// How long a fetch waits at startup for Kafka to accept or reject the consumer. If Kafka has done neither by then, the
/// fetch fails. Returning an empty batch instead would make callers believe that Kafka is reachable.
const FIRST_FETCH_WAIT: Duration = Duration::from_secs(10);

/// Upper bound on a nack delay. Adding `Duration::MAX` to an `Instant` would overflow.
const YEAR: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Connects a Kafka consumer group to a [`Consumer`](inbox_consumer::Consumer).
///
/// Each partition's offset is committed up to its first unacknowledged message. Commits happen every
/// `auto.commit.interval.ms` (500 by default), before a rebalance, and on close. A background thread keeps polling, so
/// slow handlers and store outages do not cost the consumer its group membership. Partitions are served round-robin, so
/// a lagging partition does not delay the others.
///
/// After a Kafka error, a fetch still returns any messages that are available. If there are none, the fetch returns the
/// error. This lasts until Kafka accepts a commit again and all topics and partitions are reachable.
///
/// The librdkafka client is recreated if it hits a fatal error or stops reading a partition. Consumption stops for good
/// only if another process takes over the `group.instance.id`, or if continuing would skip messages.
///
/// Kafka can [reread old messages](Broker::log), so the consumer keeps
/// [checkpoints](inbox_consumer::Consumer::checkpoints), which let it reprocess messages after a database restore.
/// Checkpoints need no extra Kafka permissions.
///
/// Fetching is cancel safe, and dropping the broker does not block.
pub struct Kafka {
    state: Arc<ConsumerState>,
    ids: IdSource,
    group: String,
    source: String,
    topic_set: Option<String>,
    is_subscribed: TopicMatcher,
    reader: Arc<Reader>,
    /// The polling thread's result, or `None` while the thread is running.
    outcome: watch::Receiver<Option<Result<()>>>,
}

impl Kafka {
    /// Creates a broker that consumes `topics` and reads message ids from the [`id`](ID_HEADER) header.
    ///
    /// A topic name that begins with `^` is a regular expression. Patterns are not anchored at the end, and never
    /// select Kafka's internal topics.
    ///
    /// `config` must set `bootstrap.servers` and `group.id`. Other settings, such as those for TLS and SASL, are passed
    /// to librdkafka. This function does not wait for Kafka: the broker joins its group on the first fetch.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if a topic or a setting is missing or invalid, or if a setting is unsafe:
    /// `enable.auto.commit=true`, `enable.auto.offset.store=true`, `auto.offset.reset=latest` or
    /// `isolation.level=read_uncommitted`.
    pub fn new(config: &ClientConfig, topics: &[&str]) -> Result<Self> {
        Self::start(config, topics, TokenProvider::default())
    }

    /// Like [`new`](Self::new), but authenticates with OAuth tokens (SASL `OAUTHBEARER`). Requires the `tls` feature.
    /// `security.protocol` defaults to `sasl_ssl`.
    ///
    /// `tokens` is called on the current runtime whenever a client needs a token, with a 10-second timeout. A failed
    /// call counts as an authentication failure and is retried after 10 seconds.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`new`](Self::new). Also returns [`ErrorKind::InvalidInput`] if called outside a
    /// tokio runtime, or if `config` selects another authentication method.
    pub fn with_oauth<F>(
        config: &ClientConfig,
        topics: &[&str],
        tokens: impl Fn() -> F + Send + Sync + 'static,
    ) -> Result<Self>
    where
        F: Future<Output = Result<Token, BoxError>> + Send + 'static,
    {
        Self::start(
            &settings::with_oauth(config)?,
            topics,
            TokenProvider::from_function(tokens)?,
        )
    }

    fn start(config: &ClientConfig, topics: &[&str], tokens: TokenProvider) -> Result<Self> {
        init_openssl();
        let clients = Clients {
            subscription: Subscription::new(topics)?,
            settings: settings::for_consumer(config)?,
            tokens,
            state: Arc::default(),
        };
        let member = clients.member()?;
        let monitor = Arc::new(clients.monitor()?);
        let group = config.get("group.id").unwrap_or_default();
        let servers = config.get("bootstrap.servers").or(config.get("metadata.broker.list"));
        let (ended, outcome) = watch::channel(None);
        // Create the broker before spawning the two threads. If the second spawn fails, dropping the broker stops the
        // first thread.
        let broker = Self {
            state: Arc::clone(&clients.state),
            ids: IdSource::header(ID_HEADER),
            group: group.into(),
            source: clients.subscription.describe(group),
            topic_set: clients.subscription.topic_set(servers.unwrap_or_default()),
            is_subscribed: clients.subscription.matcher(),
            reader: Arc::new(clients.reader()),
            outcome,
        };
        // `close` waits for the polling thread to exit. If that thread held the last reference to the monitor, `close`
        // would also wait for the monitor's Kafka client to shut down. A weak reference avoids that.
        let weak_monitor = Arc::downgrade(&monitor);
        spawn("inbox-kafka", move || {
            ended.send_replace(Some(clients.run(member, &weak_monitor)));
        })?;
        // The thread name differs from the type's name (`FaultMonitor`). Keep it, because operators already know it.
        spawn("inbox-inspector", move || monitor.run())?;
        Ok(broker)
    }

    /// Sets where message ids come from. A message without a usable id becomes a dead letter, except that a tombstone
    /// falls back to its [position](IdSource::position).
    #[must_use]
    pub fn ids(mut self, source: impl Into<IdSource>) -> Self {
        self.ids = source.into();
        self
    }

    fn take_buffered(&self, limit: FetchLimit) -> Vec<Fetched<Receipt>> {
        let mut assignment = self.state.assignment.lock();
        let deliveries = assignment.deliver(Instant::now(), limit);
        if assignment.is_running_low() {
            self.state.is_running_low.notify_one();
        }
        drop(assignment);
        let fetched = deliveries.into_iter().map(|(tenure, log_position, delivery)| {
            let (position, id) = (delivery.position, None);
            let mut fetched = delivery
                .block
                .identify(delivery.index, &self.ids, Receipt { tenure, position, id });
            fetched.receipt.id = Some(fetched.message.id);
            fetched.deliveries = delivery.count;
            fetched.is_suspect = delivery.is_suspect;
            fetched.position = log_position;
            fetched
        });
        fetched.collect()
    }

    /// Waits for the polling thread to exit, and returns its result.
    async fn ended(&self) -> Result<()> {
        let mut outcome = self.outcome.clone();
        let result = outcome
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|result| result.clone());
        result.unwrap_or_else(|| Err(stopped()))
    }
}

#[async_trait]
impl Broker for Kafka {
    type Receipt = Receipt;

    async fn fetch(&self, limit: usize) -> Result<Vec<Fetched<Receipt>>> {
        self.fetch_within(FetchLimit::new(limit, usize::MAX)).await
    }

    async fn fetch_within(&self, limit: FetchLimit) -> Result<Vec<Fetched<Receipt>>> {
        self.state.advance_to(Phase::Running);
        let began = Instant::now();
        *self.state.fetched_at.lock() = Some(began);
        let mut deadline = began + FETCH_WAIT;
        loop {
            let fetched = self.take_buffered(limit);
            if !fetched.is_empty() {
                return Ok(fetched);
            }
            if Instant::now() >= deadline {
                let health = self.state.health.lock();
                if !health.is_starting() {
                    return health.error(Instant::now()).map_or(Ok(fetched), Err);
                }
                if began.elapsed() >= FIRST_FETCH_WAIT {
                    let text = "Kafka has not answered yet; if this lasts, check the cluster and `bootstrap.servers`";
                    return Err(Error::new(ErrorKind::Unavailable, text));
                }
                deadline = Instant::now() + FETCH_WAIT;
            }
            let due = self
                .state
                .assignment
                .lock()
                .partitions()
                .filter_map(Partition::next_due)
                .min();
            let wake = due.map_or(deadline, |due| due.min(deadline));
            tokio::select! {
                () = self.state.has_messages.notified() => {}
                () = sleep(wake.saturating_duration_since(Instant::now())) => {}
                result = self.ended() => return result.and(Err(stopped())),
            }
        }
    }

    async fn ack(&self, delivery: Committed<Receipt>) -> Result<()> {
        ack(&mut self.state.assignment.lock(), &delivery)
    }

    async fn ack_batch(&self, deliveries: Vec<Committed<Receipt>>) -> Vec<Result<()>> {
        let mut assignment = self.state.assignment.lock();
        deliveries
            .iter()
            .map(|delivery| ack(&mut assignment, delivery))
            .collect()
    }

    /// Kafka has no nack, so the message stays in memory and is redelivered after `delay`. If the partition is
    /// reassigned first, its new owner delivers the message immediately.
    async fn nack(&self, delivery: &Receipt, delay: Duration) -> Result<()> {
        if let Some(partition) = self.state.assignment.lock().by_tenure(delivery.tenure) {
            partition.nack(delivery.position, Instant::now() + delay.min(YEAR));
        }
        self.state.has_messages.notify_one();
        Ok(())
    }

    async fn extend(&self, _: &Receipt) -> Result<()> {
        Ok(())
    }

    fn ack_deadline(&self) -> Option<Duration> {
        None
    }

    /// Returns the cached health status without sending a request. The background threads monitor Kafka from the first
    /// fetch onward.
    async fn ping(&self) -> Result<()> {
        self.state.health.lock().error(Instant::now()).map_or(Ok(()), Err)
    }

    fn id_source(&self) -> Option<IdSource> {
        Some(self.ids.clone())
    }

    fn source(&self) -> Option<String> {
        Some(self.source.clone())
    }

    fn source_of(&self, message: &Message) -> Option<String> {
        (self.is_subscribed)(&message.subject).then(|| format!("Kafka topic {}", message.subject))
    }

    fn topic_set(&self) -> Option<String> {
        self.topic_set.clone()
    }

    fn keep_order(&self) -> DeliveryOrder {
        DeliveryOrder::Kept
    }

    fn key_scope(&self) -> Option<KeyScope> {
        Some(KeyScope::Subject)
    }

    fn is_current(&self, delivery: &Receipt) -> bool {
        self.state.assignment.lock().by_tenure(delivery.tenure).is_some()
    }

    fn log(&self) -> Option<Arc<dyn Log>> {
        Some(Arc::new(KafkaLog {
            group: self.group.clone(),
            state: Arc::clone(&self.state),
            reader: Arc::clone(&self.reader),
            ids: self.ids.clone(),
        }))
    }

    /// Commits offsets and leaves the group. If the future is dropped, the shutdown continues in the background.
    async fn close(&self) -> Result<()> {
        self.state.advance_to(Phase::Closed);
        self.ended().await
    }
}

impl Drop for Kafka {
    fn drop(&mut self) {
        self.state.advance_to(Phase::Abandoned);
    }
}

impl fmt::Debug for Kafka {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Kafka")
            .field("phase", &self.state.phase())
            .finish_non_exhaustive()
    }
}

fn ack(assignment: &mut Assignment, delivery: &Committed<Receipt>) -> Result<()> {
    let receipt = delivery.receipt();
    let database = assignment.database;
    let Some(partition) = assignment.by_tenure(receipt.tenure) else {
        let text = "Kafka has revoked the partition; its next owner will skip the message as a duplicate";
        return Err(Error::new(ErrorKind::Unavailable, text));
    };
    partition.ack(receipt.position, receipt.id, database);
    Ok(())
}

fn stopped() -> Error {
    Error::new(ErrorKind::Broker, "the Kafka client has stopped; create a new broker")
}
