//! [`JetStream`], the [`Broker`] for JetStream pull consumers.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_nats::jetstream::consumer::PullConsumer;
use async_nats::jetstream::{AckKind, Context};
use async_trait::async_trait;
use futures_util::future::try_join_all;
use inbox_consumer::broker::Log;
use inbox_consumer::{Broker, Committed, DeliveryOrder, FetchLimit, Fetched, IdSource};
use inbox_core::{Error, ErrorKind, Message, Result};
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
    /// Restores stream order after lost deliveries. Set only if the consumer uses ordering keys.
    sequencer: OnceLock<Mutex<Sequencer>>,
    /// The receipt of the last ack that failed. While this is set, each fetch first tests whether the server responds
    /// on the receipt's ack subject. A response clears it.
    unconfirmed: Mutex<Option<Receipt>>,
    /// Access to the stream for [checkpoints](inbox_core::Checkpoint). Created on first use. Holds `None` if the
    /// JetStream consumer's settings rule out checkpoints.
    log: OnceLock<Option<Arc<StreamLog>>>,
}

impl JetStream {
    /// Creates a broker from a pull consumer. Message ids are read from the `Nats-Msg-Id` header, which JetStream also
    /// uses for its own deduplication. The server's delete markers are acked without reaching a handler.
    ///
    /// The broker logs a warning for each consumer or stream setting that can drop messages. If JetStream stops
    /// responding, the broker forces the client to reconnect.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if the consumer has priority groups, or if its settings would lose messages:
    /// an ack policy other than `explicit`, `headers_only`, or a `max_deliver`
    /// [below 5](inbox_consumer::broker::MIN_DELIVERY_LIMIT).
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

    /// Sets the JetStream context that the pull consumer was created from, so that
    /// [checkpoints](inbox_consumer::Consumer::checkpoints) work from startup.
    ///
    /// A `PullConsumer` does not expose its context, so without this call the broker obtains it from the first
    /// delivery. After a database restore, lost messages would then not be reprocessed until a new message arrives.
    /// Only the first call has an effect.
    #[must_use]
    pub fn context(self, context: Context) -> Self {
        self.puller.shared.context.get_or_init(|| context);
        self
    }

    /// Reads message ids from the header `name` instead of `Nats-Msg-Id`. The name is case-insensitive.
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

    /// After a failed ack, returns an error until the ack subject responds again. Pulls can succeed while acks fail,
    /// which would otherwise hide the outage.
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

    /// Returns messages in stream order, holding back any that follow a lost delivery. Returns an empty batch if the
    /// lost messages have not been redelivered yet.
    async fn fetch_in_order(&self, sequencer: &Mutex<Sequencer>, limit: FetchLimit) -> Result<Vec<Fetched<Receipt>>> {
        let started = Instant::now();
        loop {
            let released = sequencer.lock().release(limit);
            if !released.is_empty() || started.elapsed() >= PULL_WAIT {
                return Ok(released);
            }
            let pull_started = Instant::now();
            let pulled = if sequencer.lock().is_full(limit) {
                // We hold as many messages as we may, but are still missing an earlier one. The server redelivers it
                // only in response to a pull. Redeliveries come before new messages, so pulling one message is enough.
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
                    // async-nats drops the connection when it receives a non-UTF-8 header. `is_one_by_one` means that
                    // we suspect such a message. Do not nack then, because the immediate redelivery would drop the
                    // connection again.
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

    /// Requests a confirmation only for the last ack. The server processes acks in order, so that covers the batch.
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

    /// Requests the consumer info from the server, unless a pull has succeeded recently.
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

    fn source_of(&self, message: &Message) -> Option<String> {
        self.puller.source_of(&message.subject)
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
