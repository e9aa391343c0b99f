//! Kafka: a consumer group per subscription. The producer numbers the positions across all partitions.

use std::cell::{OnceCell, RefCell};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use inbox::kafka::rdkafka::admin::{AdminClient, AdminOptions};
use inbox::kafka::rdkafka::client::DefaultClientContext;
use inbox::kafka::rdkafka::consumer::{BaseConsumer, Consumer};
use inbox::kafka::rdkafka::error::{KafkaResult, RDKafkaErrorCode};
use inbox::kafka::rdkafka::message::{Header, OwnedHeaders};
use inbox::kafka::rdkafka::producer::{FutureProducer, FutureRecord};
use inbox::kafka::rdkafka::{ClientConfig, Offset, TopicPartitionList};
use inbox::kafka::{ID_HEADER, Kafka, KafkaPublisher};
use inbox::{BoxError, Publisher, async_trait};
use tokio::task::spawn_blocking;

use super::client::{Client, Subscription};
use crate::workload::{Event, Group, Topic, id_of};

/// More than there are processes, so that a rebalance can take a part of what one has.
pub(super) const PARTITIONS: i32 = 4;

/// Shorter than the longest freeze, so that partitions move while their consumer still works on them.
const SESSION_TIMEOUT_MS: &str = "3000";

/// With the new group protocol, the server sets the session timeout.
pub(super) fn server_settings() -> String {
    format!(
        "group.consumer.session.timeout.ms={SESSION_TIMEOUT_MS}
        group.consumer.min.session.timeout.ms={SESSION_TIMEOUT_MS}"
    )
}

const TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Topics {
    config: ClientConfig,
    producer: OnceCell<FutureProducer>,
    admin: OnceCell<AdminClient<DefaultClientContext>>,
    /// Each reads the offsets of a subscription, without joining it.
    observers: RefCell<HashMap<&'static str, Arc<BaseConsumer>>>,
    /// The partition and offset of each position.
    confirmed: RefCell<Vec<(i32, i64)>>,
}

impl Topics {
    pub(super) fn new(addresses: &str) -> Self {
        // Before the first client, which may be a plain one of rdkafka.
        inbox::kafka::init_openssl();
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", addresses);
        config.set("reconnect.backoff.max.ms", "1000");
        Self {
            config,
            producer: OnceCell::new(),
            admin: OnceCell::new(),
            observers: RefCell::default(),
            confirmed: RefCell::default(),
        }
    }

    fn observer(&self, subscription: &str) -> Arc<BaseConsumer> {
        Arc::clone(&self.observers.borrow()[subscription])
    }
}

/// Returns the committed offset of each partition. Blocks.
fn committed(observer: &BaseConsumer, topic: Topic) -> KafkaResult<HashMap<i32, i64>> {
    let mut partitions = TopicPartitionList::new();
    partitions.add_partition_range(topic.name(), 0, PARTITIONS - 1);
    let partitions = observer.committed_offsets(partitions, TIMEOUT)?;
    let offsets = partitions.elements().into_iter().map(|one| match one.offset() {
        Offset::Offset(offset) => (one.partition(), offset),
        _ => (one.partition(), 0),
    });
    Ok(offsets.collect())
}

#[async_trait(?Send)]
impl Client for Topics {
    async fn set_up(&self, groups: &[Group]) -> Result<(), BoxError> {
        for &name in groups.iter().flat_map(|group| group.subscriptions()) {
            let observer = self.config.clone().set("group.id", name).create()?;
            self.observers.borrow_mut().insert(name, Arc::new(observer));
        }
        let (producer, admin) = (self.config.create()?, self.config.create()?);
        self.producer.get_or_init(|| producer);
        self.admin.get_or_init(|| admin);
        Ok(())
    }

    async fn publish(&self, event: Event) -> Result<u64, BoxError> {
        let (id, key, payload) = (id_of(event.number), event.key.to_string(), event.to_string());
        let headers = OwnedHeaders::new().insert(Header {
            key: ID_HEADER,
            value: Some(&id),
        });
        let record = FutureRecord::to(Topic::Orders.name())
            .key(&key)
            .payload(&payload)
            .headers(headers);
        let producer = self.producer.get().ok_or("the producer is not set up")?;
        let stored = producer.send_result(record).map_err(|(error, _)| error)?;
        let stored = stored.await?.map_err(|(error, _)| error)?;
        let mut confirmed = self.confirmed.borrow_mut();
        confirmed.push((stored.partition, stored.offset));
        Ok(confirmed.len() as u64)
    }

    async fn acknowledged(&self, subscription: &str) -> Result<u64, BoxError> {
        let observer = self.observer(subscription);
        let committed = spawn_blocking(move || committed(&observer, Topic::Orders)).await??;
        let is_done = |(partition, offset): &&(i32, i64)| *offset < committed[partition];
        Ok(self.confirmed.borrow().iter().take_while(is_done).count() as u64)
    }

    /// A group that loses its offsets starts again at the oldest message.
    async fn expire(&self, position: u64) -> Result<(), BoxError> {
        let expired = usize::try_from(position)?;
        let last: HashMap<i32, i64> = self.confirmed.borrow()[..expired].iter().copied().collect();
        let mut starts = TopicPartitionList::new();
        for (partition, offset) in last {
            starts.add_partition_offset(Topic::Orders.name(), partition, Offset::Offset(offset + 1))?;
        }
        let admin = self.admin.get().ok_or("the producer is not set up")?;
        let options = AdminOptions::new().request_timeout(Some(TIMEOUT));
        for partition in admin.delete_records(&starts, &options).await?.elements() {
            partition.error()?;
        }
        Ok(())
    }

    async fn lose_offsets(&self, groups: &[Group]) -> Result<(), BoxError> {
        let names: Vec<&str> = groups.iter().flat_map(|group| group.subscriptions()).copied().collect();
        let admin: AdminClient<DefaultClientContext> = self.config.create()?;
        let options = AdminOptions::new().request_timeout(Some(TIMEOUT));
        for deleted in admin.delete_groups(&names, &options).await? {
            match deleted {
                Ok(_) | Err((_, RDKafkaErrorCode::GroupIdNotFound)) => {}
                Err((_, code)) => return Err(code.into()),
            }
        }
        Ok(())
    }

    async fn is_drained(&self, subscription: &str) -> Result<bool, BoxError> {
        let observer = self.observer(subscription);
        spawn_blocking(move || {
            let mut is_drained = true;
            for (partition, offset) in committed(&observer, Topic::Invoices)? {
                let (_, end) = observer.fetch_watermarks(Topic::Invoices.name(), partition, TIMEOUT)?;
                is_drained &= offset == end;
            }
            Ok(is_drained)
        })
        .await?
    }

    async fn subscribe(&self, topic: Topic, subscription: &str) -> Result<Subscription, BoxError> {
        let mut config = self.config.clone();
        config.set("group.id", subscription);
        // The subscriptions differ in how they rebalance: by the new protocol, cooperatively, or eagerly.
        if matches!(subscription, "ordered" | "billing") {
            config.set("group.protocol", "consumer");
        } else {
            config.set("session.timeout.ms", SESSION_TIMEOUT_MS);
            config.set("heartbeat.interval.ms", "500");
        }
        if matches!(subscription, "racing-0" | "shipping") {
            config.set("partition.assignment.strategy", "cooperative-sticky");
        }
        Ok(Subscription::Kafka(Kafka::new(&config, &[topic.name()])?))
    }

    fn publisher(&self) -> Result<Arc<dyn Publisher>, BoxError> {
        Ok(Arc::new(KafkaPublisher::new(&self.config)?))
    }
}
