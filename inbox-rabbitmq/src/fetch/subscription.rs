//! The two states of a consumer's connection: [`Standby`] and [`Subscription`].

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::{FutureExt, StreamExt};
use inbox_consumer::{FetchLimit, Fetched, IdSource};
use inbox_core::Result;
use inbox_core::uuid::Uuid;
use lapin::options::{BasicCancelOptions, BasicConsumeOptions, BasicQosOptions};
use lapin::protocol::constants::REPLY_SUCCESS;
use lapin::types::FieldTable;
use lapin::{Channel, ChannelStatus};
use tokio::time::{Instant, sleep, timeout};

use super::order::ReorderDetector;
use crate::connection::endpoint::{Endpoint, NodeConnection};
use crate::connection::wire::version::Version;
use crate::delivery::convert::convert;
use crate::delivery::receipt::{Deliveries, Receipt};
use crate::error::{cannot, unavailable};
use crate::settings::losses::LossWarnings;
use crate::settings::queue::{Kind, Queue};

/// How long a fetch waits for its first message.
const FETCH_WAIT: Duration = Duration::from_millis(100);

/// The server pushes messages one by one. While more keep coming, a fetch pauses this often, so that batches fill up.
const MAX_LINGER_ROUNDS: usize = 5;
const LINGER: Duration = Duration::from_millis(1);

/// So many messages at once mean a backlog. A pause without messages then only means that the server is busy.
const BACKLOG_THRESHOLD: usize = 32;

/// How often to look whether the server has ended the subscription.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long a standby believes a count of consumers that may be wrong. Each check replaces its connection.
const CONSUMER_RECHECK_INTERVAL: Duration = Duration::from_secs(30);

/// A connection that has declared the queue, and gets no messages yet.
#[derive(Debug)]
pub(crate) struct Standby {
    conn: NodeConnection,
    pub(crate) channel: Channel,
    since: Instant,
}

impl Standby {
    pub(crate) async fn connect(endpoint: &Endpoint, queue: &Queue) -> Result<Self> {
        let conn = endpoint.connect(&format!("inbox consumer of {}", queue.name)).await?;
        let channel = conn.channel().await?;
        queue.declare_on(&channel).await?;
        Ok(Self {
            conn,
            channel,
            since: Instant::now(),
        })
    }

    /// Returns whether it is time to make sure that the consumer which the queue counts still exists.
    pub(crate) fn should_verify_consumer(&self, queue: &Queue) -> bool {
        let version = self.conn.observed.version();
        let may_miscount = queue.kind != Kind::Classic && version < Some(Version::COUNTS_LIVE_CONSUMERS);
        may_miscount && self.since.elapsed() >= CONSUMER_RECHECK_INTERVAL
    }

    pub(crate) async fn subscribe(self, queue: &Queue, prefetch: u16, is_ordered: bool) -> Result<Subscription> {
        let failed = |error| cannot(&format!("subscribe to the queue {}", queue.name), error);
        // Quorum queues refuse a global limit.
        let limit = self.channel.basic_qos(prefetch, BasicQosOptions { global: false });
        limit.await.map_err(failed)?;
        let consume = self.channel.basic_consume(
            queue.short_name()?,
            "".into(),
            BasicConsumeOptions::default(),
            FieldTable::default(),
        );
        let stream = consume.await.map_err(failed)?;
        let conn = Arc::new(self.conn);
        if is_ordered {
            tokio::spawn(close_with_subscription(
                Arc::downgrade(&conn),
                self.channel.status().clone(),
            ));
        }
        Ok(Subscription {
            deliveries: Deliveries::new(self.channel.clone()),
            reorder_detector: is_ordered.then(|| ReorderDetector::new(queue, conn.observed.version())),
            losses: LossWarnings::new(queue),
            conn,
            channel: self.channel,
            stream,
            name: format!("{}/{}", queue.name, Uuid::new_v4().simple()),
            kind: queue.kind,
            ready: Vec::new(),
        })
    }
}

/// Frees the lock of an ordered consumer when the server closes its channel or cancels it. Without its database, the
/// consumer makes no fetch that would.
async fn close_with_subscription(conn: Weak<NodeConnection>, channel: ChannelStatus) {
    while channel.connected() && conn.upgrade().is_some_and(|conn| !conn.observed.is_cancelled()) {
        sleep(CANCEL_POLL_INTERVAL).await;
    }
    // Lets the server's reason reach the stream first.
    sleep(CANCEL_POLL_INTERVAL).await;
    if let Some(conn) = conn.upgrade() {
        conn.close().await;
    }
}

/// A connection that gets messages. When it is dropped, the server takes back all that are not acknowledged.
#[derive(Debug)]
pub(crate) struct Subscription {
    conn: Arc<NodeConnection>,
    channel: Channel,
    stream: lapin::Consumer,
    deliveries: Arc<Deliveries>,
    /// Unique among all subscriptions, because each counts its delivery tags from 1.
    name: String,
    kind: Kind,
    /// Only for an ordered consumer.
    reorder_detector: Option<ReorderDetector>,
    losses: LossWarnings,
    /// Messages that no fetch has returned yet.
    ready: Vec<Fetched<Receipt>>,
}

impl Subscription {
    pub(crate) fn is_connected(&self) -> bool {
        self.deliveries.is_connected()
    }

    /// Drop the subscription after an error. Cancel safe.
    pub(crate) async fn fetch(&mut self, limit: FetchLimit, ids: Option<&IdSource>) -> Result<Vec<Fetched<Receipt>>> {
        while self.ready.len() < limit.messages
            && let Some(receipt) = self.deliveries.take_due()
        {
            self.ready.push(convert(receipt, &self.name, self.kind, ids));
        }
        if self.ready.is_empty() {
            timeout(FETCH_WAIT, self.receive(ids)).await.unwrap_or(Ok(()))?;
        }
        let mut before = 0;
        self.receive_arrived(limit.messages, ids)?;
        for _ in 0..MAX_LINGER_ROUNDS {
            if (self.ready.len() == before && before < BACKLOG_THRESHOLD) || self.ready.len() >= limit.messages {
                break;
            }
            before = self.ready.len();
            sleep(LINGER).await;
            self.receive_arrived(limit.messages, ids)?;
        }
        if !self.deliveries.is_connected() {
            // The server has taken back the messages of a closed channel. The reason follows them in the stream.
            self.receive_arrived(usize::MAX, ids)?;
            self.ready.clear();
        }
        Ok(self.take_ready(limit))
    }

    fn take_ready(&mut self, limit: FetchLimit) -> Vec<Fetched<Receipt>> {
        let mut bytes = 0;
        let fitting = self.ready.iter().take_while(|fetched| {
            bytes += fetched.message.size();
            bytes <= limit.bytes
        });
        let count = fitting.count().max(1).min(limit.messages).min(self.ready.len());
        self.deliveries
            .open(self.ready[..count].iter().map(|fetched| &fetched.receipt));
        self.ready.drain(..count).collect()
    }

    /// Receives without waiting, until `limit` messages are ready.
    fn receive_arrived(&mut self, limit: usize, ids: Option<&IdSource>) -> Result<()> {
        while self.ready.len() < limit
            && let Some(received) = self.receive(ids).now_or_never()
        {
            received?;
        }
        Ok(())
    }

    async fn receive(&mut self, ids: Option<&IdSource>) -> Result<()> {
        match self.stream.next().await {
            Some(Ok(mut delivery)) => {
                let withheld = self.conn.observed.take_withheld(delivery.delivery_tag);
                let unreadable = withheld.and_then(|withheld| withheld.restore(&mut delivery));
                self.losses.observe(&delivery);
                let is_out_of_order = self
                    .reorder_detector
                    .as_mut()
                    .is_some_and(|order| order.is_out_of_order(&delivery));
                let mut fetched = convert(
                    self.deliveries.receipt(delivery, unreadable),
                    &self.name,
                    self.kind,
                    ids,
                );
                fetched.is_out_of_order = is_out_of_order;
                self.ready.push(fetched);
                Ok(())
            }
            Some(Err(error)) => {
                let text = format!("the subscription to the queue {} has ended", self.stream.queue());
                Err(unavailable(text).with_source(error))
            }
            None => Err(unavailable(format!(
                "RabbitMQ has cancelled the subscription to the queue {}; check whether the queue was deleted, \
                 or a message has exceeded the server's `consumer_timeout`",
                self.stream.queue()
            ))),
        }
    }

    pub(crate) async fn close(self) -> Result<()> {
        let failed = |error| cannot("end the subscription", error);
        self.deliveries.flush().await?;
        // A channel holds acks back while its quorum queue is busy, and forgets them when it closes. This request waits
        // for the queue.
        let cancel = self
            .channel
            .basic_cancel(self.stream.tag(), BasicCancelOptions::default());
        cancel.await.map_err(failed)?;
        self.channel.close(REPLY_SUCCESS, "OK".into()).await.map_err(failed)?;
        self.conn.close().await;
        Ok(())
    }
}
