//! [`JetStream`], the [`Broker`] for JetStream pull consumers.

use std::sync::OnceLock;
use std::time::Duration;

use async_nats::jetstream::AckKind;
use async_nats::jetstream::consumer::{AckPolicy, PullConsumer};
use async_trait::async_trait;
use futures_util::future::try_join_all;
use inbox_consumer::{Broker, Committed, DeliveryOrder, FetchLimit, Fetched, IdSource};
use inbox_core::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::order::{Recovery, Sequencer};
use crate::pull::{Puller, WAIT};
use crate::receipt::Receipt;

/// Connects a JetStream pull consumer to a [`Consumer`](inbox_consumer::Consumer).
#[derive(Debug)]
pub struct JetStream {
    puller: Puller,
    /// Set if the consumer has ordering keys.
    sequencer: OnceLock<Mutex<Sequencer>>,
}

impl JetStream {
    /// Creates a broker from a pull consumer. It reads message ids from the header `Nats-Msg-Id`, which JetStream uses
    /// for its own deduplication.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if messages would be lost because of the consumer's settings: an
    /// acknowledgement policy other than `explicit`, or delivery of headers only.
    pub fn new(consumer: PullConsumer) -> Result<Self> {
        let info = consumer.cached_info();
        let invalid = |problem: &str| {
            let message = format!("the consumer {} of stream {} {problem}", info.name, info.stream_name);
            Err(Error::new(ErrorKind::InvalidInput, message))
        };
        if info.config.ack_policy != AckPolicy::Explicit {
            return invalid(
                "does not require an acknowledgement for each message; create one with `AckPolicy::Explicit`",
            );
        }
        if info.config.headers_only {
            return invalid("delivers headers without payloads; create one without `headers_only`");
        }
        if info.config.max_deliver > 0 {
            tracing::warn!(
                consumer = info.name,
                max_deliver = info.config.max_deliver,
                "the server drops messages after `max_deliver` deliveries, even after crashes; set it to -1"
            );
        }
        Ok(Self {
            puller: Puller::new(consumer),
            sequencer: OnceLock::new(),
        })
    }

    /// Reads message ids from another header. The name is not case-sensitive.
    ///
    /// A message without this header, or with several different values of it, becomes a dead letter.
    #[must_use]
    pub fn id_header(self, name: impl Into<String>) -> Self {
        self.ids(IdSource::header(name))
    }

    /// Sets where message ids come from. A message without a usable id becomes a dead letter.
    #[must_use]
    pub fn ids(mut self, source: impl Into<IdSource>) -> Self {
        self.puller.ids = source.into();
        self
    }

    /// Returns messages that no lost delivery precedes. Returns none if it is still waiting for lost ones.
    async fn fetch_in_order(&self, sequencer: &Mutex<Sequencer>, limit: FetchLimit) -> Result<Vec<Fetched<Receipt>>> {
        let started = Instant::now();
        loop {
            let released = sequencer.lock().release(limit);
            if !released.is_empty() || started.elapsed() >= WAIT {
                return Ok(released);
            }
            let round = Instant::now();
            let pulled = if sequencer.lock().is_full(limit) {
                // Lost messages only return to a client that pulls. They come before new ones, so one is enough.
                sleep(2 * WAIT).await;
                self.puller.pull(FetchLimit::new(1, limit.bytes)).await?
            } else {
                self.puller.pull(limit).await?
            };
            sequencer.lock().receive(pulled);
            if sequencer.lock().needs_info() {
                let info = self.puller.info().await?;
                let recovery = sequencer.lock().recover(&info, round.elapsed());
                match recovery {
                    // A message that cannot be read would break the connection again.
                    Recovery::Recall(lost) if !self.puller.is_one_by_one() => {
                        Receipt::send_all(&lost.iter().collect::<Vec<_>>(), AckKind::Nak(None)).await?;
                    }
                    Recovery::Recall(_) | Recovery::Continue => {}
                }
            }
        }
    }
}

#[async_trait]
impl Broker for JetStream {
    type Receipt = Receipt;

    async fn fetch(&self, limit: usize) -> Result<Vec<Fetched<Receipt>>> {
        self.fetch_within(FetchLimit::new(limit, usize::MAX)).await
    }

    async fn fetch_within(&self, limit: FetchLimit) -> Result<Vec<Fetched<Receipt>>> {
        match self.sequencer.get() {
            Some(sequencer) => self.fetch_in_order(sequencer, limit).await,
            None => self.puller.pull(limit).await,
        }
    }

    async fn ack(&self, delivery: Committed<Receipt>) -> Result<()> {
        self.ack_batch(vec![delivery]).await.into_iter().collect()
    }

    /// Asks the server to confirm only the last acknowledgement, because it reads them in order.
    async fn ack_batch(&self, deliveries: Vec<Committed<Receipt>>) -> Vec<Result<()>> {
        let receipts: Vec<&Receipt> = deliveries.iter().map(Committed::receipt).collect();
        if let Some(sequencer) = self.sequencer.get() {
            sequencer.lock().acknowledged(&receipts);
        }
        vec![Receipt::send_all(&receipts, AckKind::Ack).await; receipts.len()]
    }

    async fn nack(&self, delivery: &Receipt, delay: Duration) -> Result<()> {
        if let Some(sequencer) = self.sequencer.get() {
            sequencer.lock().returned(delivery);
        }
        delivery.send(AckKind::Nak((!delay.is_zero()).then_some(delay))).await
    }

    async fn extend(&self, delivery: &Receipt) -> Result<()> {
        delivery.send(AckKind::Progress).await
    }

    fn ack_deadline(&self) -> Option<Duration> {
        Some(*self.puller.ack_waits().start())
    }

    fn keep_order(&self) -> DeliveryOrder {
        self.sequencer
            .get_or_init(|| Mutex::new(Sequencer::new(*self.puller.ack_waits().end())));
        DeliveryOrder::KeptForOneClient {
            subscription: self.puller.name(),
        }
    }

    async fn close(&self) -> Result<()> {
        let held_back = self
            .sequencer
            .get()
            .map(|sequencer| sequencer.lock().take_held_back())
            .unwrap_or_default();
        try_join_all(held_back.iter().map(|receipt| receipt.send(AckKind::Nak(None))))
            .await
            .map(drop)
    }
}
