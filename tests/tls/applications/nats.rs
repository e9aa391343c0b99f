mod broker;

use async_nats::{ConnectOptions, jetstream};
use inbox::nats::{JetStream, JetStreamPublisher};

#[tokio::main]
async fn main() -> Result<(), inbox::BoxError> {
    let url = std::env::var("URL")?;
    let options = ConnectOptions::new().add_root_certificates("ca.pem".into());
    let context = jetstream::new(options.connect(url).await?);
    let stream = context.create_stream("orders").await?;
    let durable = jetstream::consumer::pull::Config {
        durable_name: Some("billing".into()),
        ..Default::default()
    };
    let orders = JetStream::new(stream.create_consumer(durable).await?)?;
    broker::process_a_message(JetStreamPublisher::new(context), orders).await
}
