//! [`Sqs`], the [`Broker`] for a queue.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use aws_sdk_sqs::Client;
use inbox_consumer::broker::KeyScope;
use inbox_consumer::{Broker, Committed, DeliveryOrder, FetchLimit, Fetched, IdSource};
use inbox_core::Result;

use crate::connection::queue::{Queue, QueueUrl, is_fifo, seconds};
use crate::delivery::convert::BodyFormat;
use crate::delivery::receipt::{MAX_VISIBILITY, Receipt};
use crate::delivery::visibility::VisibilityBatcher;
use crate::fetch::Poller;
use crate::message::format::ID_HEADER;
use crate::message::system_attributes::SystemAttributes;
use crate::settings::SettingsCheck;

/// Connects a standard or FIFO SQS queue to a [`Consumer`](inbox_consumer::Consumer). Any number of processes can share
/// the queue.
///
/// An ack deletes the message. The client needs `sqs:ReceiveMessage`, `sqs:DeleteMessage` and
/// `sqs:ChangeMessageVisibility`. If it also has `sqs:GetQueueAttributes`, the first fetch warns about queue settings
/// that can lose messages, and stops the consumer if the redrive policy's `maxReceiveCount` is [below
/// 5](inbox_consumer::broker::MIN_DELIVERY_LIMIT).
///
/// One request can receive up to ten messages, but the broker asks only for as many as the consumer has capacity for.
/// To fill each request, set a [batch size](inbox_consumer::Consumer::batch) or
/// [prefetch](inbox_consumer::Consumer::prefetch) of at least ten. An idle consumer long-polls for eight seconds at a
/// time, and its shutdown waits for the last poll.
///
/// On a FIFO queue, a message's group is its default [ordering key](inbox_consumer::Consumer::in_order_of).
///
/// [Checkpoints](inbox_consumer::Consumer::checkpoints), which let a consumer reread messages after the database has
/// lost commits, are not available, because SQS cannot replay deleted messages.
pub struct Sqs {
    queue: Arc<Queue>,
    visibility: Arc<VisibilityBatcher>,
    poller: Poller,
    settings: SettingsCheck,
    ids: IdSource,
    body_format: BodyFormat,
    system_attributes: SystemAttributes,
    visibility_timeout: Duration,
}

impl Sqs {
    /// Creates a broker for the queue at `queue_url`. No request is sent until the consumer runs.
    ///
    /// The broker uses the client's credentials, region and retry settings. The client's timeouts do not apply to
    /// receive requests, which long-poll for up to eight seconds.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`](inbox_core::ErrorKind::InvalidInput) if `queue_url` is not a queue URL, or
    /// if its region differs from the client's.
    pub fn new(client: Client, queue_url: impl Into<String>) -> Result<Self> {
        let url = QueueUrl::new(queue_url.into(), &client)?;
        let queue = Arc::new(Queue::new(client, url));
        let visibility = Arc::new(VisibilityBatcher::new(Arc::clone(&queue)));
        Ok(Self {
            poller: Poller::new(Arc::clone(&queue), Arc::clone(&visibility)),
            queue,
            visibility,
            settings: SettingsCheck::default(),
            ids: IdSource::header(ID_HEADER),
            body_format: BodyFormat::Raw,
            system_attributes: SystemAttributes::Hidden,
            visibility_timeout: Duration::from_secs(30),
        })
    }

    /// Sets where message ids come from. The default is the [`Message-Id`](ID_HEADER) attribute.
    ///
    /// If the producer sets no id, see [`SQS_ID_HEADER`](crate::SQS_ID_HEADER) and
    /// [`SNS_ID_HEADER`](crate::SNS_ID_HEADER).
    #[must_use]
    pub fn ids(mut self, ids: impl Into<IdSource>) -> Self {
        self.ids = ids.into();
        self
    }

    /// Extracts each message from its SNS JSON envelope. Call this if the queue's SNS subscriptions do not use raw
    /// message delivery. A message without an envelope then becomes a dead letter.
    ///
    /// The envelope's fields become the [`Sns-Message-Id`](crate::SNS_ID_HEADER), `Sns-Topic-Arn` and `Sns-Subject`
    /// headers. The envelope's signature is not verified, so allow only the topic to send to the queue.
    #[must_use]
    pub const fn unwrap_sns(mut self) -> Self {
        self.body_format = BodyFormat::SnsEnvelope;
        self
    }

    /// Exposes SQS system attributes, when present, as message headers.
    ///
    /// The headers are `AWS.MessageDeduplicationId`, `AWS.MessageGroupId`, `AWS.SequenceNumber`, `AWS.SenderId` and
    /// `AWS.TraceHeader`. Producer headers with these names are dropped. A sampled X-Ray trace is also converted to a
    /// `traceparent` header, unless the message already has one.
    ///
    /// **If you compute a message id or a fingerprint (a content hash) from all headers, the added headers change the
    /// result.** Before you enable this option, make your function skip the added headers.
    #[must_use]
    pub const fn system_attributes(mut self) -> Self {
        self.system_attributes = SystemAttributes::Shown;
        self
    }

    /// Sets the visibility timeout, which determines how soon the messages of a crashed process are redelivered.
    ///
    /// The default is 30 seconds, regardless of the queue's own setting. The value is rounded up to whole seconds, and
    /// clamped to between one second and 12 hours. Handlers may run longer, because the consumer keeps extending the
    /// timeout.
    #[must_use]
    pub fn visibility_timeout(mut self, timeout: Duration) -> Self {
        let timeout = timeout.clamp(Duration::from_secs(1), MAX_VISIBILITY);
        self.visibility_timeout = Duration::from_secs(seconds(timeout).unsigned_abs().into());
        self
    }
}

#[async_trait]
impl Broker for Sqs {
    type Receipt = Receipt;

    async fn fetch(&self, limit: usize) -> Result<Vec<Fetched<Receipt>>> {
        self.fetch_within(FetchLimit::new(limit, usize::MAX)).await
    }

    async fn fetch_within(&self, limit: FetchLimit) -> Result<Vec<Fetched<Receipt>>> {
        self.settings.run_once(&self.queue).await?;
        let deliveries = self.poller.fetch(limit, self.visibility_timeout).await?.into_iter();
        let converted = deliveries
            .map(|delivery| delivery.convert(self.queue.name(), self.body_format, self.system_attributes, &self.ids));
        Ok(converted.collect())
    }

    async fn ack(&self, delivery: Committed<Receipt>) -> Result<()> {
        self.ack_batch(vec![delivery]).await.into_iter().collect()
    }

    async fn ack_batch(&self, deliveries: Vec<Committed<Receipt>>) -> Vec<Result<()>> {
        let handles: Vec<&str> = deliveries.iter().map(|delivery| delivery.receipt().handle()).collect();
        self.queue.delete(&handles).await
    }

    async fn nack(&self, delivery: &Receipt, delay: Duration) -> Result<()> {
        self.visibility.change(delivery, delay).await
    }

    async fn extend(&self, delivery: &Receipt) -> Result<()> {
        self.visibility.extend(delivery, self.visibility_timeout).await
    }

    fn ack_deadline(&self) -> Option<Duration> {
        Some(self.visibility_timeout)
    }

    fn keep_order(&self) -> DeliveryOrder {
        let queue = self.queue.name();
        if is_fifo(queue) {
            return DeliveryOrder::Kept;
        }
        tracing::warn!(
            code = "sqs_queue_unordered",
            queue,
            help = "Deduplication still works, but an older update can overwrite a newer one. If order matters, switch \
                    to a FIFO queue, and have producers use the ordering key as the `MessageGroupId`.",
            "a standard SQS queue does not preserve order, so messages with the same ordering key can run out of order"
        );
        DeliveryOrder::Unknown
    }

    fn key_scope(&self) -> Option<KeyScope> {
        is_fifo(self.queue.name()).then_some(KeyScope::Subscription)
    }

    fn id_source(&self) -> Option<IdSource> {
        Some(self.ids.clone())
    }

    /// Identifies the queue by name, because the same queue can have several URLs.
    fn source(&self) -> Option<String> {
        Some(format!("SQS queue {:?}", self.queue.name()))
    }

    async fn ping(&self) -> Result<()> {
        self.queue.ping().await
    }

    async fn close(&self) -> Result<()> {
        self.poller.close().await
    }
}

impl fmt::Debug for Sqs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sqs")
            .field("queue", &self.queue.name())
            .finish_non_exhaustive()
    }
}
