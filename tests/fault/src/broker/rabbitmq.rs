//! RabbitMQ: a routing key per topic, and a queue per subscription.
//!
//! AMQP shows neither positions nor unacknowledged messages. So the producer counts the positions, and a message counts
//! as acknowledged when it is delivered.

use std::cell::Cell;
use std::sync::Arc;

use inbox::rabbitmq::lapin::options::QueueDeleteOptions;
use inbox::rabbitmq::lapin::{Connection, ConnectionProperties};
use inbox::rabbitmq::{Endpoint, Queue, RabbitMq, RabbitMqPublisher};
use inbox::{BoxError, NewMessage, Publisher, async_trait};

use super::client::{Client, Subscription};
use crate::workload::{Event, Group, Topic, id_of};

/// Every server has this exchange.
const EXCHANGE: &str = "amq.direct";

pub(super) struct Queues {
    first_node: String,
    endpoint: Endpoint,
    kind: fn(&str) -> Queue,
    publisher: Arc<dyn Publisher>,
    confirmed: Cell<u64>,
}

impl Queues {
    pub(super) fn new(url: &str, kind: fn(&str) -> Queue) -> Result<Self, BoxError> {
        let mut nodes = url.split(',');
        let first_node = nodes.next().unwrap_or(url).to_owned();
        let endpoint = nodes.try_fold(Endpoint::new(&first_node)?, Endpoint::or)?;
        let publisher = Arc::new(RabbitMqPublisher::new(endpoint.clone()).exchange(EXCHANGE));
        Ok(Self {
            first_node,
            endpoint,
            kind,
            publisher,
            confirmed: Cell::new(0),
        })
    }

    fn queue(&self, topic: Topic, subscription: &str) -> Queue {
        (self.kind)(subscription).bind(EXCHANGE, topic.name())
    }

    async fn undelivered(&self, subscription: &str) -> Result<u64, BoxError> {
        Ok(Queue::existing(subscription).declare(&self.endpoint).await?.into())
    }
}

#[async_trait(?Send)]
impl Client for Queues {
    async fn set_up(&self, groups: &[Group]) -> Result<(), BoxError> {
        for group in groups {
            for name in group.subscriptions() {
                self.queue(group.topic(), name).declare(&self.endpoint).await?;
            }
        }
        Ok(())
    }

    async fn publish(&self, event: Event) -> Result<u64, BoxError> {
        let order = NewMessage::new(id_of(event.number), event.to_string())?.subject(Topic::Orders.name());
        self.publisher.publish(&[&order.message]).await.remove(0)?;
        self.confirmed.set(self.confirmed.get() + 1);
        Ok(self.confirmed.get())
    }

    async fn acknowledged(&self, subscription: &str) -> Result<u64, BoxError> {
        let confirmed = self.confirmed.get();
        Ok(confirmed.saturating_sub(self.undelivered(subscription).await?))
    }

    async fn expire(&self, _position: u64) -> Result<(), BoxError> {
        Err("a queue has no positions".into())
    }

    /// Replaces the queues, because nothing else shows that their acks are final.
    async fn clear(&self, groups: &[Group], _end: u64) -> Result<(), BoxError> {
        let connection = Connection::connect(&self.first_node, ConnectionProperties::default()).await?;
        let channel = connection.create_channel().await?;
        for &name in groups.iter().flat_map(|group| group.subscriptions()) {
            channel.queue_delete(name.into(), QueueDeleteOptions::default()).await?;
        }
        self.set_up(groups).await
    }

    async fn is_drained(&self, subscription: &str) -> Result<bool, BoxError> {
        Ok(self.undelivered(subscription).await? == 0)
    }

    async fn subscribe(&self, topic: Topic, subscription: &str) -> Result<Subscription, BoxError> {
        let broker = RabbitMq::connect(self.endpoint.clone(), self.queue(topic, subscription)).await?;
        // Small, so that missing acks would soon stop the deliveries.
        Ok(Subscription::RabbitMq(broker.prefetch(40)))
    }

    fn publisher(&self) -> Result<Arc<dyn Publisher>, BoxError> {
        Ok(Arc::clone(&self.publisher))
    }
}
