//! Everything that is specific to the broker. The rest of the test knows only subscriptions and positions.

use std::time::Duration;

use fastrand::Rng;
use inbox::BoxError;
use inbox::nats::JetStream;
use inbox::nats::async_nats::jetstream::consumer::{PullConsumer, pull};
use inbox::nats::async_nats::jetstream::{self, Context, stream};
use inbox::nats::async_nats::{ConnectOptions, HeaderMap};
use inbox_test_servers::{Nats, Proxy};

use crate::arguments::Broker;
use crate::workload::{Event, Group, id_of};

const STREAM: &str = "EVENTS";

/// Not `Nats-Msg-Id`, because the server would then drop the duplicates.
const ID_HEADER: &str = "Event-Id";

/// Shorter than the longest freeze, so that messages are redelivered while their consumer still has them.
const ACK_WAIT: Duration = Duration::from_secs(3);

/// The broker's servers.
pub(crate) struct Servers(Vec<Nats>);

impl Servers {
    pub(crate) fn start(broker: Broker) -> Self {
        Self(match broker {
            Broker::Jetstream => vec![Nats::start()],
            Broker::JetstreamCluster => Nats::cluster().into(),
        })
    }

    /// Returns whether an old ack is final. A cluster's new leader can deliver a message again minutes after its ack.
    pub(crate) fn remembers_acks(&self) -> bool {
        self.0.len() == 1
    }

    pub(crate) fn urls(&self) -> Vec<String> {
        self.0.iter().map(Nats::url).collect()
    }

    /// Returns a proxy for a consumer process, and its URL.
    pub(crate) fn link(&self, process: usize) -> (Proxy, String) {
        let proxy = Proxy::before("127.0.0.1", self.0[process % self.0.len()].port());
        let url = format!("nats://127.0.0.1:{}", proxy.port());
        (proxy, url)
    }

    pub(crate) fn restart(&mut self, rng: &mut Rng) {
        let node = rng.usize(..self.0.len());
        self.0[node].kill();
        self.0[node].start_again();
    }
}

/// A connection to the broker.
pub(crate) struct Client(Context);

impl Client {
    pub(crate) async fn connect(urls: &[String]) -> Result<Self, BoxError> {
        // Other servers of a cluster would be a way around the proxy.
        let options = ConnectOptions::new().ignore_discovered_servers();
        Ok(Self(jetstream::new(options.connect(urls).await?)))
    }

    /// Creates the stream and the subscriptions.
    pub(crate) async fn set_up(&self, replicas: usize) -> Result<(), BoxError> {
        let config = stream::Config {
            name: STREAM.into(),
            num_replicas: replicas,
            ..Default::default()
        };
        let stream = self.0.get_or_create_stream(config).await?;
        for &name in Group::ALL.into_iter().flat_map(Group::subscriptions) {
            let config = pull::Config {
                durable_name: Some(name.into()),
                ack_wait: ACK_WAIT,
                ..Default::default()
            };
            stream.create_consumer(config).await?;
        }
        Ok(())
    }

    /// Publishes an event, and returns the position that the broker has confirmed.
    pub(crate) async fn publish(&self, event: Event) -> Result<u64, BoxError> {
        let mut headers = HeaderMap::new();
        headers.insert(ID_HEADER, id_of(event.number));
        let confirmation = self
            .0
            .publish_with_headers(STREAM, headers, event.to_string().into())
            .await?;
        Ok(confirmation.await?.sequence)
    }

    pub(crate) async fn subscribe(&self, name: &str) -> Result<impl inbox::Broker + use<>, BoxError> {
        Ok(JetStream::new(self.0.get_consumer_from_stream(name, STREAM).await?)?.id_header(ID_HEADER))
    }

    /// Returns the position up to which all subscriptions of a group have acknowledged everything.
    pub(crate) async fn acknowledged(&self, group: Group) -> Result<u64, BoxError> {
        let mut position = u64::MAX;
        for name in group.subscriptions() {
            let consumer: PullConsumer = self.0.get_consumer_from_stream(name, STREAM).await?;
            let info = consumer.cached_info();
            let done = if info.num_ack_pending == 0 {
                &info.delivered
            } else {
                &info.ack_floor
            };
            position = position.min(done.stream_sequence);
        }
        Ok(position)
    }
}
