//! Looks up and creates Kafka topics.

use std::time::{Duration, Instant};

use inbox::BoxError;
use inbox::kafka::rdkafka::ClientConfig;
use inbox::kafka::rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use inbox::kafka::rdkafka::client::{Client, ClientContext, DefaultClientContext};
use inbox::kafka::rdkafka::error::{KafkaResult, RDKafkaErrorCode};
use inbox::kafka::rdkafka::metadata::{MetadataPartition, MetadataTopic};
use tokio::task::block_in_place;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(15);

/// Leaves the number of partitions or replicas to the cluster.
const DEFAULT: i32 = -1;

pub(crate) fn config(address: &str) -> ClientConfig {
    // Before the first client, which may be a plain one of rdkafka.
    inbox::kafka::init_openssl();
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", address);
    config.set("allow.auto.create.topics", "false");
    config
}

/// Returns the partitions of a topic, or none if it is missing. Blocks.
pub(crate) fn partitions(client: &Client<impl ClientContext>, topic: &str) -> KafkaResult<Vec<i32>> {
    let metadata = client.fetch_metadata(Some(topic), TIMEOUT)?;
    let partitions = metadata.topics().iter().flat_map(MetadataTopic::partitions);
    Ok(partitions.map(MetadataPartition::id).collect())
}

/// Returns whether each partition of a topic has a leader that answers. Blocks.
fn has_leaders(client: &Client, topic: &str) -> bool {
    let answers = |&partition: &i32| client.fetch_watermarks(topic, partition, TIMEOUT).is_ok();
    partitions(client, topic).is_ok_and(|all| !all.is_empty() && all.iter().all(answers))
}

/// Makes sure that a topic exists.
pub(crate) async fn require_topic(address: &str, topic: &str, may_create: bool) -> Result<(), BoxError> {
    let admin: AdminClient<DefaultClientContext> = config(address).create()?;
    let found = block_in_place(|| partitions(admin.inner(), topic));
    if !found
        .map_err(|error| format!("cannot connect to {address}: {error}"))?
        .is_empty()
    {
        return Ok(());
    }
    if !may_create {
        return Err(format!("cannot find the topic {topic:?}; create it with `publish --create`").into());
    }
    let new = NewTopic::new(topic, DEFAULT, TopicReplication::Fixed(DEFAULT));
    match admin.create_topics([&new], &AdminOptions::new()).await?.remove(0) {
        Ok(_) | Err((_, RDKafkaErrorCode::TopicAlreadyExists)) => {}
        Err((_, code)) => return Err(format!("cannot create the topic {topic:?}: {code}").into()),
    }
    // The nodes learn of a new topic a moment later.
    let start = Instant::now();
    while !block_in_place(|| has_leaders(admin.inner(), topic)) && start.elapsed() < TIMEOUT {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}
