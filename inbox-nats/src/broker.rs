//! [`JetStream`], the [`Broker`] for JetStream pull consumers.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_nats::jetstream::consumer::PullConsumer;
use async_nats::jetstream::{AckKind, Context};
use async_trait::async_trait;
use futures_util::future::try_join_all;
use inbox_consumer::broker::Log;
use inbox_consumer::{Broker, Committed, DeliveryOrder, FetchLimit, Fetched, IdSource};
use inbox_core::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::delivery::receipt::Receipt;
use crate::fetch::order::{Recovery, Sequencer};
use crate::fetch::pull::{PULL_WAIT, Puller};
use crate::log::StreamLog;
use crate::settings;

/// Connects a JetStream pull consumer to a [`Consumer`](inbox_consumer::Consumer).
#[derive(Debug)]
pub struct JetStream {
    puller: Puller,
    /// Set if the consumer has ordering keys.
    sequencer: OnceLock<Mutex<Sequencer>>,
    /// Set from an acknowledgement that failed until the server answers again.
    unconfirmed: Mutex<Option<Receipt>>,
    /// Set if the consumer keeps checkpoints. `None` inside if the settings allow none.
    log: OnceLock<Option<Arc<StreamLog>>>,
}

impl JetStream {
    /// Creates a broker from a pull consumer. It reads message ids from the header `Nats-Msg-Id`, which JetStream uses
    /// for its own deduplication.
    ///
    /// It logs a warning for each setting of the consumer or its stream that drops messages. If JetStream does not
    /// answer, it makes the client reconnect.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if messages would be lost because of the consumer's settings: an
    /// acknowledgement policy other than `explicit`, or delivery of headers only.
    pub fn new(consumer: PullConsumer) -> Result<Self> {
        if let Some(problem) = settings::unsuitable(consumer.cached_info()) {
            return Err(Error::new(ErrorKind::InvalidInput, problem));
        }
        Ok(Self {
            puller: Puller::new(consumer),
            sequencer: OnceLock::new(),
            unconfirmed: Mutex::new(None),
            log: OnceLock::new(),
        })
    }

    /// Gives the broker the context that its consumer came from, so that
    /// [checkpoints](inbox_consumer::Consumer::checkpoints) work from the start.
    ///
    /// A `PullConsumer` does not reveal its context, so the broker otherwise has to wait for the first delivery. After
    /// a restore of the database, it then processes the lost messages only when a new one arrives. Only the first call
    /// counts.
    #[must_use]
    pub fn context(self, context: Context) -> Self {
        self.puller.shared.context.get_or_init(|| context);
        self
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

    fn active_log(&self) -> Option<&StreamLog> {
        self.log.get()?.as_deref()
    }

    /// Fails while acknowledgements do not work. Pulls would still succeed, and so hide the outage.
    async fn require_acks(&self) -> Result<()> {
        let Some(receipt) = self.unconfirmed.lock().clone() else {
            return Ok(());
        };
        if let Err(error) = Box::pin(receipt.probe()).await {
            Box::pin(self.puller.info()).await?;
            return Err(error);
        }
        *self.unconfirmed.lock() = None;
        Ok(())
    }

    /// Returns messages that no lost delivery precedes. Returns none if it is still waiting for lost ones.
    async fn fetch_in_order(&self, sequencer: &Mutex<Sequencer>, limit: FetchLimit) -> Result<Vec<Fetched<Receipt>>> {
        let started = Instant::now();
        loop {
            let released = sequencer.lock().release(limit);
            if !released.is_empty() || started.elapsed() >= PULL_WAIT {
                return Ok(released);
            }
            let pull_started = Instant::now();
            let pulled = if sequencer.lock().is_full(limit) {
                // Lost messages only return to a client that pulls. They come before new ones, so one is enough.
                sleep(2 * PULL_WAIT).await;
                self.puller.pull(FetchLimit::new(1, limit.bytes)).await?
            } else {
                self.puller.pull(limit).await?
            };
            sequencer.lock().receive(pulled);
            if sequencer.lock().needs_info() {
                let info = self.puller.info().await?;
                let recovery = sequencer.lock().recover(&info, pull_started.elapsed());
                match recovery {
                    // A message that cannot be read would break the connection again.
                    Recovery::Nack(lost) if !self.puller.is_one_by_one() => {
                        Receipt::send_all(&lost.iter().collect::<Vec<_>>(), AckKind::Nak(None)).await?;
                    }
                    Recovery::Nack(_) | Recovery::Continue => {}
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
        self.require_acks().await?;
        let mut deliveries = match self.sequencer.get() {
            Some(sequencer) => self.fetch_in_order(sequencer, limit).await?,
            None => self.puller.pull(limit).await?,
        };
        if let Some(log) = self.active_log() {
            log.assign_positions(&mut deliveries);
        }
        Ok(deliveries)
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
        let result = Receipt::send_all(&receipts, AckKind::Ack).await;
        if result.is_err() {
            *self.unconfirmed.lock() = receipts.last().copied().cloned();
        }
        vec![result; receipts.len()]
    }

    async fn nack(&self, delivery: &Receipt, delay: Duration) -> Result<()> {
        if let Some(sequencer) = self.sequencer.get() {
            sequencer.lock().nacked(delivery);
        }
        delivery.send(AckKind::Nak((!delay.is_zero()).then_some(delay))).await
    }

    async fn extend(&self, delivery: &Receipt) -> Result<()> {
        delivery.send(AckKind::Progress).await
    }

    fn ack_deadline(&self) -> Option<Duration> {
        Some(*self.puller.ack_waits().start())
    }

    /// Asks for the consumer's state, unless a request for messages has just worked.
    async fn ping(&self) -> Result<()> {
        if self.puller.succeeded_recently() {
            return Ok(());
        }
        self.puller.info().await.map(drop)
    }

    fn id_source(&self) -> Option<IdSource> {
        Some(self.puller.ids.clone())
    }

    fn source(&self) -> Option<String> {
        Some(self.puller.source())
    }

    fn keep_order(&self) -> DeliveryOrder {
        self.sequencer
            .get_or_init(|| Mutex::new(Sequencer::new(*self.puller.ack_waits().end())));
        DeliveryOrder::KeptForOneClient {
            subscription: self.puller.name(),
        }
    }

    fn log(&self) -> Option<Arc<dyn Log>> {
        let Puller { ids, shared, .. } = &self.puller;
        let create = || StreamLog::new(self.puller.initial_info(), ids.clone(), Arc::clone(shared)).map(Arc::new);
        let log: Arc<StreamLog> = self.log.get_or_init(create).clone()?;
        Some(log)
    }

    async fn close(&self) -> Result<()> {
        if let Some(log) = self.active_log() {
            log.close();
        }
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
