//! [`SqsPublisher`], the [`Publisher`] for queues.

use std::fmt;
use std::time::Duration;

use async_trait::async_trait;
use aws_sdk_sqs::Client;
use aws_sdk_sqs::error::BuildError;
use aws_sdk_sqs::primitives::Blob;
use aws_sdk_sqs::types::{MessageAttributeValue, SendMessageBatchRequestEntry};
use inbox_consumer::Publisher;
use inbox_core::{Message, Result};

use super::{Destination, Entry, Routes};
use crate::connection::queue::{QueueUrl, failures};
use crate::connection::retries::BatchResult;
use crate::error::{Failure, entry_results, with_timeout};
use crate::message::format::{Encoded, Value};

/// Publishes the messages of an outbox to standard or FIFO queues of SQS. The client needs `sqs:SendMessage`.
///
/// A message's id goes in the attribute [`Message-Id`](crate::ID_HEADER), and its subject in `Inbox-Subject`. On a FIFO
/// queue, its [key](Message::key) chooses the message group. Any payload, headers and key reach an [`Sqs`](crate::Sqs)
/// [unchanged](crate#messages), but headers with different names can change their order.
///
/// A message is rejected for good if it is larger than the queue allows, which is at most 1 MiB. If the queue or the
/// permission is missing, it waits in the outbox.
#[derive(Clone)]
pub struct SqsPublisher(Routes<Queue>);

#[derive(Clone)]
struct Queue {
    client: Client,
    url: QueueUrl,
}

impl SqsPublisher {
    /// Creates a publisher that sends all messages to the queue with this URL. It sends no request yet.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`](inbox_core::ErrorKind::InvalidInput) if the URL is not that of a queue,
    /// or names another region than the client's.
    pub fn new(client: Client, queue_url: impl Into<String>) -> Result<Self> {
        let url = QueueUrl::new(queue_url.into(), &client)?;
        Ok(Self(Routes::new(Queue { client, url })))
    }

    /// Sends the messages with exactly this subject to another queue instead. A later call for the subject replaces
    /// this one.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`new`](Self::new).
    pub fn route(mut self, subject: impl Into<String>, queue_url: impl Into<String>) -> Result<Self> {
        let client = self.0.default.client.clone();
        let url = QueueUrl::new(queue_url.into(), &client)?;
        self.0.by_subject.insert(subject.into(), Queue { client, url });
        Ok(self)
    }

    /// In a standard queue, makes the value of this header the message group, or its hash if AWS would refuse it. SQS
    /// then shares its deliveries fairly among the groups, such as tenants, but keeps no order.
    ///
    /// The name is case-sensitive, and a message without the header gets no group. In a FIFO queue, the group stays the
    /// key.
    #[must_use]
    pub fn fair_by_header(mut self, name: impl Into<String>) -> Self {
        self.0.tenant_header = Some(name.into());
        self
    }
}

#[async_trait]
impl Publisher for SqsPublisher {
    async fn publish(&self, messages: &[&Message]) -> Vec<Result<()>> {
        self.0.publish(messages).await
    }

    #[doc(hidden)]
    fn destination<'s>(&self, subject: &'s str) -> &'s str {
        self.0.route_of(subject).unwrap_or_default()
    }
}

impl fmt::Debug for SqsPublisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SqsPublisher")
            .field("queue", &self.0.default.name())
            .finish_non_exhaustive()
    }
}

impl Destination for Queue {
    const KIND: &str = "queue";
    const PERMISSION: &str = "sqs:SendMessage";

    fn name(&self) -> &str {
        self.url.name()
    }

    fn encode(message: &Message) -> Encoded {
        Encoded::new(message)
    }

    async fn send(&self, entries: Vec<&Entry>, limit: Duration) -> BatchResult {
        let mut request = self.client.send_message_batch().queue_url(self.url.as_str());
        for (position, entry) in entries.iter().enumerate() {
            request = request.entries(convert(position, entry).map_err(Failure::other)?);
        }
        let sent = with_timeout(limit, request.send()).await?;
        let successful = sent.successful.iter().map(|entry| &*entry.id);
        Ok(entry_results(entries.len(), successful, failures(&sent.failed)))
    }
}

fn convert(position: usize, entry: &Entry) -> Result<SendMessageBatchRequestEntry, BuildError> {
    let mut converted = SendMessageBatchRequestEntry::builder()
        .id(position.to_string())
        .message_body(&entry.content.body)
        .set_message_group_id(entry.group.clone())
        .set_message_deduplication_id(entry.deduplication_id.clone());
    for (name, value) in &entry.content.attributes {
        let attribute = MessageAttributeValue::builder().data_type(value.data_type());
        let attribute = match value {
            Value::Text(text) => attribute.string_value(text),
            Value::Binary(bytes) => attribute.binary_value(Blob::new(bytes.clone())),
        };
        converted = converted.message_attributes(name, attribute.build()?);
    }
    converted.build()
}
