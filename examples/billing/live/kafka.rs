//! Orders in a Kafka topic.

use std::sync::Arc;

use inbox::Publisher;
use inbox::kafka::rdkafka::consumer::{BaseConsumer, Consumer};
use inbox::kafka::rdkafka::{ClientConfig, Offset, TopicPartitionList};
use inbox::kafka::{Kafka, KafkaPublisher};

use super::source::Source;
use crate::Result;
use crate::args::Args;
use crate::support::kafka::{TIMEOUT, config, partitions, require_topic};

#[derive(Clone)]
pub(crate) struct Orders {
    address: String,
    topic: String,
    config: ClientConfig,
    /// Reads the group's offsets, without joining it.
    observer: Arc<BaseConsumer>,
}

impl Orders {
    pub(crate) async fn find(address: &str, args: &Args) -> Result<Self> {
        require_topic(address, &args.stream, false).await?;
        let mut config = config(address);
        config.set("group.id", &args.durable);
        // The least that Kafka allows by default, so that the next run continues soon after a crash.
        config.set("session.timeout.ms", "6000");
        config.set("heartbeat.interval.ms", "1000");
        Ok(Self {
            address: address.into(),
            topic: args.stream.clone(),
            observer: Arc::new(config.create()?),
            config,
        })
    }

    fn has_no_lag(&self) -> Result<bool> {
        let mut all = TopicPartitionList::new();
        for partition in partitions(self.observer.client(), &self.topic)? {
            all.add_partition(&self.topic, partition);
        }
        // A node that is starting may not know the topic yet.
        let mut has_no_lag = all.count() > 0;
        for committed in self.observer.committed_offsets(all, TIMEOUT)?.elements() {
            let (start, end) = self
                .observer
                .fetch_watermarks(&self.topic, committed.partition(), TIMEOUT)?;
            has_no_lag &= start == end || matches!(committed.offset(), Offset::Offset(offset) if offset >= end);
        }
        Ok(has_no_lag)
    }
}

impl Source for Orders {
    type Broker = Kafka;

    async fn subscribe(&self) -> Result<Kafka> {
        Ok(Kafka::new(&self.config, &[&self.topic])?)
    }

    async fn is_drained(&self) -> Result<bool> {
        let orders = self.clone();
        tokio::task::spawn_blocking(move || orders.has_no_lag()).await?
    }

    async fn publisher(&self, subject: &str) -> Result<Arc<dyn Publisher>> {
        require_topic(&self.address, subject, true).await?;
        Ok(Arc::new(KafkaPublisher::new(&config(&self.address))?))
    }
}
