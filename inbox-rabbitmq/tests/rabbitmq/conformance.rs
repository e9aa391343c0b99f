//! The suite for brokers, on both kinds of queue.

use inbox_conformance::async_trait;
use inbox_conformance::broker::{Fixture, Publishing};
use inbox_core::{Headers, Result};
use inbox_rabbitmq::RabbitMq;
use inbox_rabbitmq::lapin::BasicProperties;
use inbox_rabbitmq::lapin::types::{AMQPValue, FieldTable};

use crate::support::Orders;

#[async_trait]
impl Fixture for Orders {
    type Broker = RabbitMq;

    async fn connect(&self) -> Result<RabbitMq> {
        Ok(self.broker().await)
    }

    async fn publish(&self, id: Option<&str>, headers: &Headers, payload: &[u8]) -> Result<()> {
        let mut table = FieldTable::default();
        for (name, value) in headers.iter() {
            table.insert(name.into(), AMQPValue::LongString(value.into()));
        }
        let mut properties = BasicProperties::default().with_headers(table);
        if let Some(id) = id {
            properties = properties.with_message_id(id.into());
        }
        self.send(properties, payload).await;
        Ok(())
    }

    async fn disconnect(&self) -> Result<()> {
        self.proxy.cut();
        Ok(())
    }

    async fn publisher(&self) -> Result<Option<Publishing>> {
        Ok(Some(Publishing::new(Orders::publisher(self), &self.name, "nowhere")))
    }
}

mod classic {
    inbox_conformance::broker_laws!(super::Orders::new(inbox_rabbitmq::Queue::classic).await);
}

mod quorum {
    inbox_conformance::broker_laws!(super::Orders::new(inbox_rabbitmq::Queue::quorum).await);
}
