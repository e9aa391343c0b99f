//! Orders in a RabbitMQ queue.

use std::sync::Arc;

use inbox::Publisher;
use inbox::rabbitmq::{Endpoint, Queue, RabbitMq, RabbitMqPublisher};

use super::source::Source;
use crate::Result;
use crate::args::Args;
use crate::support::rabbitmq::require_queue;

#[derive(Clone)]
pub(crate) struct Orders {
    endpoint: Endpoint,
    queue: Queue,
}

impl Orders {
    pub(crate) async fn find(url: &str, args: &Args) -> Result<Self> {
        let endpoint = Endpoint::new(url)?;
        let queue = require_queue(&endpoint, &args.stream, false).await?;
        Ok(Self { endpoint, queue })
    }
}

impl Source for Orders {
    type Broker = RabbitMq;

    async fn subscribe(&self) -> Result<RabbitMq> {
        Ok(RabbitMq::connect(self.endpoint.clone(), self.queue.clone()).await?)
    }

    async fn is_drained(&self) -> Result<bool> {
        Ok(self.queue.declare(&self.endpoint).await? == 0)
    }

    async fn publisher(&self, subject: &str) -> Result<Arc<dyn Publisher>> {
        require_queue(&self.endpoint, subject, true).await?;
        Ok(Arc::new(RabbitMqPublisher::new(self.endpoint.clone())))
    }
}
