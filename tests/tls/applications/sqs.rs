mod broker;

use inbox::sqs::{Sqs, SqsPublisher, aws_sdk_sqs::Client};

#[tokio::main]
async fn main() -> Result<(), inbox::BoxError> {
    let url = std::env::var("URL")?;
    let config = aws_config::load_defaults(aws_config::BehaviorVersion::latest()).await;
    let client = Client::new(&config);
    broker::process_a_message(SqsPublisher::new(client.clone(), &url)?, Sqs::new(client, &url)?).await
}
