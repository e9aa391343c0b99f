//! JetStream: a stream per topic, and a durable consumer per subscription.

use std::sync::Arc;
use std::time::Duration;

use inbox::nats::async_nats::jetstream::consumer::{PullConsumer, pull};
use inbox::nats::async_nats::jetstream::{self, Context, stream};
use inbox::nats::async_nats::{ConnectOptions, HeaderMap};
use inbox::nats::{JetStream, JetStreamPublisher};
use inbox::{BoxError, Publisher, async_trait};

use super::client::{Client, Subscription};
use crate::workload::{Event, Group, Topic, id_of};

/// Not `Nats-Msg-Id`, because the server would then drop the duplicates.
const ID_HEADER: &str = "Event-Id";

/// Shorter than the longest freeze, so that messages are redelivered while their consumer still has them.
const ACK_WAIT: Duration = Duration::from_secs(3);

pub(super) struct Streams {
    context: Context,
    replicas: usize,
}

impl Streams {
    pub(super) async fn connect(url: &str) -> Result<Self, BoxError> {
        let urls: Vec<&str> = url.split(',').collect();
        // Other servers of a cluster would be a way around the proxy.
        let options = ConnectOptions::new().ignore_discovered_servers();
        Ok(Self {
            replicas: urls.len(),
            context: jetstream::new(options.connect(urls).await?),
        })
    }

    async fn consumer(&self, topic: Topic, name: &str) -> Result<PullConsumer, BoxError> {
        Ok(self.context.get_consumer_from_stream(name, topic.name()).await?)
    }
}

#[async_trait(?Send)]
impl Client for Streams {
    async fn set_up(&self, groups: &[Group]) -> Result<(), BoxError> {
        for group in groups {
            let config = stream::Config {
                name: group.topic().name().into(),
                num_replicas: self.replicas,
                // Short, so that the duplicates of a relay reach the receiver.
                duplicate_window: Duration::from_millis(100),
                ..Default::default()
            };
            let stream = self.context.get_or_create_stream(config).await?;
            for &name in group.subscriptions() {
                let config = pull::Config {
                    durable_name: Some(name.into()),
                    ack_wait: ACK_WAIT,
                    ..Default::default()
                };
                stream.create_consumer(config).await?;
            }
        }
        Ok(())
    }

    async fn publish(&self, event: Event) -> Result<u64, BoxError> {
        let mut headers = HeaderMap::new();
        headers.insert(ID_HEADER, id_of(event.number));
        let (subject, payload) = (Topic::Orders.name(), event.to_string().into());
        let confirmation = self.context.publish_with_headers(subject, headers, payload).await?;
        Ok(confirmation.await?.sequence)
    }

    async fn acknowledged(&self, subscription: &str) -> Result<u64, BoxError> {
        let consumer = self.consumer(Topic::Orders, subscription).await?;
        let info = consumer.cached_info();
        Ok(match info.num_ack_pending {
            0 => info.delivered.stream_sequence,
            _ => info.ack_floor.stream_sequence,
        })
    }

    /// A server that crashes while it writes a consumer's state forgets all its acks.
    async fn expire(&self, position: u64) -> Result<(), BoxError> {
        let stream = self.context.get_stream(Topic::Orders.name()).await?;
        // One by one, because after any purge nats-server 2.9.10 never redelivers the unacknowledged messages.
        for old in stream.cached_info().state.first_sequence..=position {
            stream.delete_message(old).await?;
        }
        Ok(())
    }

    async fn lose_offsets(&self, groups: &[Group]) -> Result<(), BoxError> {
        // An earlier call may have ended halfway.
        self.set_up(groups).await?;
        for group in groups {
            for name in group.subscriptions() {
                self.context
                    .delete_consumer_from_stream(name, group.topic().name())
                    .await?;
            }
        }
        self.set_up(groups).await
    }

    async fn is_drained(&self, subscription: &str) -> Result<bool, BoxError> {
        let consumer = self.consumer(Topic::Invoices, subscription).await?;
        let info = consumer.cached_info();
        Ok(info.num_pending == 0 && info.num_ack_pending == 0)
    }

    async fn subscribe(&self, topic: Topic, subscription: &str) -> Result<Subscription, BoxError> {
        let broker = JetStream::new(self.consumer(topic, subscription).await?)?.context(self.context.clone());
        Ok(Subscription::JetStream(match topic {
            Topic::Orders => broker.id_header(ID_HEADER),
            Topic::Invoices => broker,
        }))
    }

    fn publisher(&self) -> Result<Arc<dyn Publisher>, BoxError> {
        Ok(Arc::new(JetStreamPublisher::new(self.context.clone())))
    }
}
