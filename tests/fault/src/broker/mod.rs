//! Everything that is specific to the broker. The rest of the test knows only topics, subscriptions and positions.

mod client;
mod jetstream;
mod kafka;
mod rabbitmq;
mod servers;
mod sqs;

use inbox::BoxError;
use inbox::rabbitmq::Queue;

pub(crate) use self::client::{Client, Subscription};
pub(crate) use self::servers::Servers;
use crate::arguments::Broker;

/// Connects to the servers, whose addresses are separated by commas.
pub(crate) async fn connect(broker: Broker, url: &str) -> Result<Box<dyn Client>, BoxError> {
    Ok(match broker {
        Broker::Jetstream | Broker::JetstreamCluster => Box::new(jetstream::Streams::connect(url).await?),
        Broker::Kafka | Broker::KafkaCluster => Box::new(kafka::Topics::new(url)),
        Broker::RabbitmqClassic => Box::new(rabbitmq::Queues::new(url, |name| Queue::classic(name))?),
        Broker::RabbitmqQuorum | Broker::RabbitmqCluster => {
            Box::new(rabbitmq::Queues::new(url, |name| Queue::quorum(name))?)
        }
        Broker::Sqs => Box::new(sqs::Queues::new(url, "")?),
        Broker::SqsFifo => Box::new(sqs::Queues::new(url, ".fifo")?),
    })
}
