//! Clients for the SQS and SNS emulators. They read no environment variables or config files, so they cannot reach AWS
//! or a metadata service.

#![allow(clippy::unwrap_used, clippy::missing_panics_doc, reason = "a panic fails the test")]
#![allow(missing_docs, clippy::missing_errors_doc, reason = "only tests use this crate")]

pub mod samples;

use aws_sdk_sqs::config::retry::RetryConfig;
use aws_sdk_sqs::config::{BehaviorVersion, Credentials, Region};
use aws_sdk_sqs::types::QueueAttributeName;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Configures an SQS or SNS client. This is a macro because the two builders have the same methods but no common trait.
macro_rules! configure {
    ($sdk:ident, $port:expr) => {
        $sdk::Config::builder()
            .behavior_version(BehaviorVersion::latest())
            .endpoint_url(format!("http://127.0.0.1:{}", $port))
            .region(Region::new("us-east-1"))
            .credentials_provider(Credentials::new("made-up", "made-up", None, None, "test"))
            .retry_config(RetryConfig::standard())
            .http_client(aws_smithy_http_client::Builder::new().build_http())
    };
}

pub fn sqs_config(port: u16) -> aws_sdk_sqs::config::Builder {
    configure!(aws_sdk_sqs, port)
}

pub fn sns_config(port: u16) -> aws_sdk_sns::config::Builder {
    configure!(aws_sdk_sns, port)
}

pub fn sqs(port: u16) -> aws_sdk_sqs::Client {
    aws_sdk_sqs::Client::from_conf(sqs_config(port).build())
}

pub fn sns(port: u16) -> aws_sdk_sns::Client {
    aws_sdk_sns::Client::from_conf(sns_config(port).build())
}

/// Creates a queue and returns its URL. A name that ends in `.fifo` creates a FIFO queue.
pub async fn create_queue(
    client: &aws_sdk_sqs::Client,
    name: &str,
    settings: &[(&str, &str)],
) -> Result<String, BoxError> {
    let kind = name.strip_suffix(".fifo").map(|_| &("FifoQueue", "true"));
    let mut request = client.create_queue().queue_name(name);
    for &(setting, value) in settings.iter().chain(kind) {
        request = request.attributes(setting.into(), value);
    }
    Ok(Box::pin(request.send()).await?.queue_url.ok_or("no URL")?)
}

pub async fn attribute(client: &aws_sdk_sqs::Client, url: &str, name: &str) -> Result<String, BoxError> {
    let request = client
        .get_queue_attributes()
        .queue_url(url)
        .attribute_names(name.into());
    let mut attributes = Box::pin(request.send()).await?.attributes.unwrap_or_default();
    Ok(attributes.remove(&name.into()).ok_or("no such attribute")?)
}

/// Returns the number of messages in the queue, including in-flight and delayed messages.
pub async fn undeleted(client: &aws_sdk_sqs::Client, url: &str) -> Result<u64, BoxError> {
    let names = vec![
        QueueAttributeName::ApproximateNumberOfMessages,
        QueueAttributeName::ApproximateNumberOfMessagesNotVisible,
        QueueAttributeName::ApproximateNumberOfMessagesDelayed,
    ];
    let request = (client.get_queue_attributes().queue_url(url)).set_attribute_names(Some(names));
    let counts = Box::pin(request.send()).await?.attributes.ok_or("no attributes")?;
    Ok(counts
        .values()
        .map(|count| count.parse::<u64>())
        .sum::<Result<_, _>>()?)
}

/// Creates a topic and a queue with this name, and subscribes the queue. Returns the topic's ARN and the queue's URL.
pub async fn create_subscription(port: u16, name: &str, is_raw: bool) -> Result<(String, String), BoxError> {
    let (sqs, sns) = (sqs(port), sns(port));
    let url = create_queue(&sqs, name, &[]).await?;
    let mut topic = sns.create_topic().name(name);
    if name.strip_suffix(".fifo").is_some() {
        topic = topic.attributes("FifoTopic", "true");
    }
    let arn = Box::pin(topic.send()).await?.topic_arn.ok_or("no ARN")?;
    let subscription = (sns.subscribe().topic_arn(&arn).protocol("sqs"))
        .endpoint(attribute(&sqs, &url, "QueueArn").await?)
        .attributes("RawMessageDelivery", is_raw.to_string());
    Box::pin(subscription.send()).await?;
    Ok((arn, url))
}
