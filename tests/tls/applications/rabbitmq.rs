mod broker;

use inbox::rabbitmq::lapin::tcp::OwnedTLSConfig;
use inbox::rabbitmq::{Endpoint, Queue, RabbitMq, RabbitMqPublisher};

#[tokio::main]
async fn main() -> Result<(), inbox::BoxError> {
    let url = std::env::var("URL")?;
    let tls = OwnedTLSConfig {
        cert_chain: Some(std::fs::read_to_string("ca.pem")?),
        identity: None,
    };
    let endpoint = Endpoint::new(&url)?.tls(tls);
    let orders = RabbitMq::connect(endpoint.clone(), Queue::quorum("orders")).await?;
    broker::process_a_message(RabbitMqPublisher::new(endpoint), orders).await
}
