mod broker;

use inbox::kafka::rdkafka::ClientConfig;
use inbox::kafka::{Kafka, KafkaPublisher};

#[tokio::main]
async fn main() -> Result<(), inbox::BoxError> {
    let url = std::env::var("URL")?;
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", url);
    config.set("security.protocol", "ssl").set("ssl.ca.location", "ca.pem");
    let publisher = KafkaPublisher::new(&config)?;
    config.set("group.id", "billing");
    broker::process_a_message(publisher, Kafka::new(&config, &["orders"])?).await
}
