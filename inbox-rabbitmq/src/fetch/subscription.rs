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
use crate::error::{cannot, subscribe_error, unavailable};
use crate::settings::losses::LossWarnings;
use crate::settings::queue::{Kind, Queue};

/// How long a fetch waits for its first message.
const FETCH_WAIT: Duration = Duration::from_millis(100);

/// How many times a fetch may sleep for [`LINGER`] to let more messages arrive. The server pushes messages one at a
/// time, so a fetch that returned immediately would not fill its batch.
const MAX_LINGER_ROUNDS: usize = 5;
const LINGER: Duration = Duration::from_millis(1);

/// A fetch normally stops waiting for more messages once a [`LINGER`] sleep brings none. If it has already collected
/// this many, it keeps waiting: the queue probably holds more messages, and the server is just busy.
const BACKLOG_THRESHOLD: usize = 32;

/// How often to check whether the server has cancelled the subscription or closed its channel.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How often a standby instance tries to acquire the queue's single-consumer lock although the queue reports an active
/// consumer. Before RabbitMQ 4, that consumer may no longer exist. The interval is long because a failed attempt forces
/// a reconnect.
const CONSUMER_RECHECK_INTERVAL: Duration = Duration::from_secs(30);

/// A connection that has declared the queue but has not subscribed yet.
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
        match queue.declare_on(&channel).await {
            // An existing queue may be a classic queue whose node is down, which looks as if it were missing.
            Err(error) if queue.kind == Kind::Unknown => return Err(subscribe_error(error)),
            declared => declared?,
        };
        queue.bind_on(&channel).await?;
        Ok(Self {
            conn,
            channel,
            since: Instant::now(),
        })
    }

    /// Returns whether it is time to try the queue's single-consumer lock although the queue reports an active
    /// consumer. Before RabbitMQ 4, a quorum queue can keep counting a consumer whose node is down, so we could
    /// otherwise stay on standby for as long as that node is down.
    pub(crate) fn should_verify_consumer(&self, queue: &Queue) -> bool {
        let version = self.conn.observed.version();
        let may_miscount = queue.kind != Kind::Classic && version < Some(Version::COUNTS_LIVE_CONSUMERS);
        may_miscount && self.since.elapsed() >= CONSUMER_RECHECK_INTERVAL
    }

    pub(crate) async fn subscribe(self, queue: &Queue, prefetch: u16, is_ordered: bool) -> Result<Subscription> {
        let failed = |error| cannot(&format!("subscribe to the queue {}", queue.name), error);
        // Set the prefetch per consumer, because quorum queues reject a global prefetch limit.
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

/// Waits until the server closes the channel or cancels the subscription, and then closes the connection. This releases
/// the queue's single-consumer lock, so that another instance can take over.
///
/// The next fetch would also notice and close the connection, but the consumer does not fetch during a database outage.
async fn close_with_subscription(conn: Weak<NodeConnection>, channel: ChannelStatus) {
    while channel.connected() && conn.upgrade().is_some_and(|conn| !conn.observed.is_cancelled()) {
        sleep(CANCEL_POLL_INTERVAL).await;
    }
    // Wait before closing, so that the server's error reaches the delivery stream first and the next fetch reports it.
    sleep(CANCEL_POLL_INTERVAL).await;
    if let Some(conn) = conn.upgrade() {
        conn.close().await;
    }
}

/// A connection that is subscribed to the queue. Dropping it makes the server requeue all unacked messages.
#[derive(Debug)]
pub(crate) struct Subscription {
    conn: Arc<NodeConnection>,
    channel: Channel,
    stream: lapin::Consumer,
    deliveries: Arc<Deliveries>,
    /// A globally unique name. Combined with a delivery tag, it identifies a delivery; tags alone restart at 1 for each
    /// subscription.
    name: String,
    kind: Kind,
    /// `None` unless the consumer is ordered.
    reorder_detector: Option<ReorderDetector>,
    losses: LossWarnings,
    /// Messages that were received but not yet returned by a fetch.
    ready: Vec<Fetched<Receipt>>,
}

impl Subscription {
    pub(crate) fn is_connected(&self) -> bool {
        self.deliveries.is_connected()
    }

    /// Returns the next batch, which may be empty. Cancel safe. After an error, the caller must drop the subscription.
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
            // The channel has closed, so the server has requeued the messages in `ready`, and we must discard them.
            // First read the rest of the stream: the error that explains the closure comes after any prefetched
            // messages.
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

    /// Buffers the deliveries that have already arrived, until `ready` holds `limit` messages. Does not wait for more.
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
        // Cancel the subscription before closing the channel, so that our last acks are not lost. While a quorum queue
        // is busy, the server buffers acks in the channel, and closing the channel would drop them. `basic.cancel`
        // waits for the queue to respond, which gives the acks time to get through.
        let cancel = self
            .channel
            .basic_cancel(self.stream.tag(), BasicCancelOptions::default());
        cancel.await.map_err(failed)?;
        self.channel.close(REPLY_SUCCESS, "OK".into()).await.map_err(failed)?;
        self.conn.close().await;
        Ok(())
    }
}
