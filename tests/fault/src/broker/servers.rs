//! The broker's servers, and what can happen to them.

use std::net::SocketAddr;
use std::thread::sleep;
use std::time::Duration;

use fastrand::Rng;
use inbox_test_servers::{ElasticMq, Kafka, Nats, Proxy, RabbitMq, RabbitMqCluster};

use super::kafka::{PARTITIONS, server_settings};
use crate::arguments::Broker;
use crate::workload::Topic;

const HOST: &str = "127.0.0.1";

pub(crate) enum Servers {
    Nats(Vec<Nats>),
    Kafka(Kafka),
    KafkaCluster(Kafka),
    RabbitMq(RabbitMq),
    RabbitMqCluster(Box<RabbitMqCluster>),
    /// All clients use the proxy, because a server that is starting answers that its queues do not exist.
    Sqs(ElasticMq, Proxy),
    /// ElasticMQ restores the messages of a FIFO queue in another order. So instead of a crash, the proxy refuses all clients.
    SqsFifo(ElasticMq, Proxy),
}

impl Servers {
    pub(crate) fn start(broker: Broker) -> Self {
        match broker {
            Broker::Jetstream => Self::Nats(vec![Nats::start()]),
            Broker::JetstreamCluster => Self::Nats(Nats::cluster().into()),
            Broker::Kafka => Self::Kafka(with_topics(Kafka::start_with(&server_settings()))),
            Broker::KafkaCluster => Self::KafkaCluster(with_topics(Kafka::cluster())),
            Broker::RabbitmqClassic | Broker::RabbitmqQuorum => Self::RabbitMq(RabbitMq::start()),
            Broker::RabbitmqCluster => Self::RabbitMqCluster(Box::new(RabbitMqCluster::start())),
            Broker::SqsFifo => {
                let server = ElasticMq::start();
                let proxy = Proxy::before(HOST, server.port());
                Self::SqsFifo(server, proxy)
            }
            Broker::Sqs => {
                let server = ElasticMq::durable();
                let proxy = Proxy::before(HOST, server.port());
                Self::Sqs(server, proxy)
            }
        }
    }

    /// Returns whether the test knows which acks are final. The new leader of a NATS cluster can deliver a message again
    /// minutes after its ack, RabbitMQ does not show acks, and SQS only counts them.
    pub(crate) fn remembers_acks(&self) -> bool {
        match self {
            Self::Nats(nodes) => nodes.len() == 1,
            Self::Kafka(_) | Self::KafkaCluster(_) => true,
            Self::RabbitMq(_) | Self::RabbitMqCluster(_) | Self::Sqs(..) | Self::SqsFifo(..) => false,
        }
    }

    pub(crate) fn url(&self) -> String {
        match self {
            Self::Nats(nodes) => nodes.iter().map(Nats::url).collect::<Vec<_>>().join(","),
            Self::Kafka(nodes) | Self::KafkaCluster(nodes) => nodes.address(),
            Self::RabbitMq(server) => server.url(),
            Self::RabbitMqCluster(nodes) => nodes.urls().join(","),
            Self::Sqs(_, proxy) | Self::SqsFifo(_, proxy) => format!("{HOST}:{}", proxy.port()),
        }
    }

    /// Returns the log of a broker whose own state can stall a group.
    pub(crate) fn log(&self) -> Option<String> {
        match self {
            Self::Kafka(nodes) | Self::KafkaCluster(nodes) => Some(nodes.log()),
            Self::Sqs(server, _) | Self::SqsFifo(server, _) => Some(server.log()),
            _ => None,
        }
    }

    /// Returns proxies for a consumer process, and their URL.
    pub(crate) fn link(&self, process: usize, may_split: bool) -> (Vec<Proxy>, String) {
        let before = |port| vec![Proxy::before(HOST, port)];
        let proxies = match self {
            // A proxy would lead around the split.
            Self::Nats(nodes) if may_split && nodes.len() > 1 => return (Vec::new(), self.url()),
            Self::Nats(nodes) => before(nodes[process % nodes.len()].port()),
            Self::Kafka(nodes) | Self::KafkaCluster(nodes) => before_each(nodes),
            Self::RabbitMq(server) => before(server.port()),
            Self::Sqs(_, proxy) | Self::SqsFifo(_, proxy) => before(proxy.port()),
            // Each process prefers another node.
            Self::RabbitMqCluster(nodes) => (process..process + RabbitMqCluster::NODES)
                .flat_map(|node| before(nodes.node(node % RabbitMqCluster::NODES).port()))
                .collect(),
        };
        let urls = proxies.iter().map(|proxy| match self {
            Self::RabbitMq(_) | Self::RabbitMqCluster(_) => RabbitMq::url_at(proxy.port()),
            _ => format!("{HOST}:{}", proxy.port()),
        });
        let url = urls.collect::<Vec<_>>().join(",");
        (proxies, url)
    }

    /// Waits until each node has found the others after a split.
    pub(crate) fn wait_until_joined(&self) {
        if let Self::Nats(nodes) = self {
            nodes.iter().for_each(Nats::wait_until_ready);
        }
    }

    pub(crate) fn restart(&mut self, rng: &mut Rng) {
        match self {
            Self::Nats(nodes) => {
                let node = rng.usize(..nodes.len());
                nodes[node].kill();
                nodes[node].start_again();
            }
            Self::Kafka(server) => {
                server.kill(0);
                server.start_again(0);
            }
            Self::KafkaCluster(nodes) => {
                // The leader of the offsets also coordinates the groups.
                let (topic, partition) = match rng.u8(..3) {
                    0 => ("__consumer_offsets", 0),
                    _ => (Topic::Orders.name(), rng.i32(0..PARTITIONS)),
                };
                let leader = nodes.leader(topic, partition);
                nodes.kill(leader);
                let successor = nodes.leader(topic, partition);
                tracing::info!(topic, partition, leader, successor, "the leader has changed");
                nodes.start_again(leader);
            }
            Self::RabbitMq(server) => {
                server.kill();
                server.start_again();
            }
            Self::RabbitMqCluster(nodes) => {
                let node = rng.usize(..RabbitMqCluster::NODES);
                nodes.kill(node);
                nodes.start_again(node);
            }
            Self::Sqs(server, proxy) => {
                server.kill();
                proxy.refuse(true);
                server.start_again();
                proxy.refuse(false);
            }
            Self::SqsFifo(_, proxy) => {
                proxy.refuse(true);
                sleep(Duration::from_millis(rng.u64(1000..8000)));
                proxy.refuse(false);
            }
        }
    }
}

fn with_topics(nodes: Kafka) -> Kafka {
    for topic in [Topic::Orders, Topic::Invoices] {
        nodes.create_topic(topic.name(), PARTITIONS, &[]);
    }
    nodes
}

/// Kafka tells its clients the addresses of its nodes. The proxies replace these with their own.
fn before_each(nodes: &Kafka) -> Vec<Proxy> {
    let addresses: Vec<SocketAddr> = nodes.address().split(',').flat_map(str::parse).collect();
    let proxies: Vec<Proxy> = addresses.iter().map(|node| Proxy::before(HOST, node.port())).collect();
    let encoded = |port: u16| [HOST.as_bytes(), &u32::from(port).to_be_bytes()].concat();
    for proxy in &proxies {
        for (node, its_proxy) in addresses.iter().zip(&proxies) {
            proxy.replace_in_answers(encoded(node.port()), encoded(its_proxy.port()));
        }
    }
    proxies
}
