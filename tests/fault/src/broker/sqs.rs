//! SQS: a queue per subscription, to each of which the producer sends every order.
//!
//! SQS has no positions. So the producer counts them, and subtracts the messages that are not deleted yet.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use inbox::sqs::aws_sdk_sqs::config::timeout::TimeoutConfig;
use inbox::sqs::aws_sdk_sqs::types::MessageAttributeValue;
use inbox::sqs::{ID_HEADER, Sqs, SqsPublisher};
use inbox::uuid::Uuid;
use inbox::{BoxError, Publisher, async_trait};
use inbox_test_aws as aws;

use super::client::{Client, Subscription};
use crate::workload::{Event, Group, Topic, id_of};

/// Shorter than the longest freeze, so that messages are redelivered while their consumer still has them.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Queues {
    client: aws_sdk_sqs::Client,
    address: String,
    /// How the names of the queues end: with `.fifo`, or nothing.
    ending: &'static str,
    /// The subscriptions of the orders.
    readers: RefCell<Vec<&'static str>>,
    confirmed: Cell<u64>,
}

impl Queues {
    pub(super) fn new(address: &str, ending: &'static str) -> Result<Self, BoxError> {
        let port = address.rsplit(':').next().unwrap_or_default().parse()?;
        let limits = TimeoutConfig::builder().operation_timeout(Duration::from_secs(10));
        let config = aws::sqs_config(port).timeout_config(limits.build());
        Ok(Self {
            client: aws_sdk_sqs::Client::from_conf(config.build()),
            address: address.into(),
            ending,
            readers: RefCell::default(),
            confirmed: Cell::new(0),
        })
    }

    fn url(&self, subscription: &str) -> String {
        format!("http://{}/000000000000/{subscription}{}", self.address, self.ending)
    }

    /// Not through the library's publisher, whose duplicates a FIFO queue would drop.
    async fn send(&self, subscription: &str, event: Event) -> Result<(), BoxError> {
        let id = MessageAttributeValue::builder().data_type("String");
        let mut request = (self.client.send_message().queue_url(self.url(subscription)))
            .message_body(event.to_string())
            .message_attributes(ID_HEADER, id.string_value(id_of(event.number)).build()?);
        if !self.ending.is_empty() {
            request = (request.message_group_id(event.key.to_string())).message_deduplication_id(Uuid::new_v4());
        }
        Ok(Box::pin(request.send()).await.map(drop)?)
    }
}

#[async_trait(?Send)]
impl Client for Queues {
    async fn set_up(&self, groups: &[Group]) -> Result<(), BoxError> {
        for name in groups.iter().flat_map(|group| group.subscriptions()) {
            aws::create_queue(&self.client, &format!("{name}{}", self.ending), &[]).await?;
        }
        let readers = groups.iter().filter(|group| group.topic() == Topic::Orders);
        (self.readers).replace(readers.flat_map(|group| group.subscriptions()).copied().collect());
        Ok(())
    }

    async fn publish(&self, event: Event) -> Result<u64, BoxError> {
        let readers = self.readers.borrow().clone();
        try_join_all(readers.into_iter().map(|name| self.send(name, event))).await?;
        self.confirmed.set(self.confirmed.get() + 1);
        Ok(self.confirmed.get())
    }

    async fn acknowledged(&self, subscription: &str) -> Result<u64, BoxError> {
        let confirmed = self.confirmed.get();
        Ok(confirmed.saturating_sub(aws::undeleted(&self.client, &self.url(subscription)).await?))
    }

    async fn expire(&self, _position: u64) -> Result<(), BoxError> {
        Err("a queue has no positions".into())
    }

    /// The acks have deleted the orders already.
    async fn clear(&self, groups: &[Group], _end: u64) -> Result<(), BoxError> {
        for name in groups.iter().flat_map(|group| group.subscriptions()) {
            if !self.is_drained(name).await? {
                return Err(format!("the queue {name} still has messages").into());
            }
        }
        Ok(())
    }

    async fn is_drained(&self, subscription: &str) -> Result<bool, BoxError> {
        Ok(aws::undeleted(&self.client, &self.url(subscription)).await? == 0)
    }

    async fn subscribe(&self, _topic: Topic, subscription: &str) -> Result<Subscription, BoxError> {
        let broker = Sqs::new(self.client.clone(), self.url(subscription))?;
        Ok(Subscription::Sqs(broker.visibility_timeout(VISIBILITY_TIMEOUT)))
    }

    fn publisher(&self) -> Result<Arc<dyn Publisher>, BoxError> {
        let url = self.url(Group::Shipping.subscriptions()[0]);
        Ok(Arc::new(SqsPublisher::new(self.client.clone(), url)?))
    }
}
