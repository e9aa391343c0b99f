//! Configures AWS's SDK, and looks up and creates SQS queues.

use std::time::Duration;

use aws_config::timeout::TimeoutConfig;
use aws_config::{BehaviorVersion, SdkConfig};
use aws_smithy_http_client::tls::Provider;
use aws_smithy_http_client::tls::rustls_provider::CryptoMode;
use inbox::sqs::aws_sdk_sqs::Client;
use inbox::sqs::aws_sdk_sqs::error::{ProvideErrorMetadata, SdkError};
use inbox::sqs::aws_sdk_sqs::operation::get_queue_attributes::GetQueueAttributesError;
use inbox::sqs::aws_sdk_sqs::types::QueueAttributeName;
use inbox::{BoxError, Error, ErrorKind};

/// Reads the usual `AWS_` variables and files.
pub(crate) async fn config() -> Result<SdkConfig, BoxError> {
    // With the default features of aws-config, an application needs no HTTP client of its own. This one builds faster.
    let https = aws_smithy_http_client::Builder::new().tls_provider(Provider::Rustls(CryptoMode::Ring));
    let limits = TimeoutConfig::builder().operation_timeout(Duration::from_secs(15));
    let loader = aws_config::defaults(BehaviorVersion::latest())
        .http_client(https.build_https())
        .timeout_config(limits.build());
    let config = Box::pin(loader.load()).await;
    config.region().ok_or("AWS needs a region; set AWS_REGION")?;
    Ok(config)
}

/// Makes sure that a queue exists.
pub(crate) async fn require_queue(client: &Client, url: &str, may_create: bool) -> Result<(), BoxError> {
    match count_messages(client, url).await {
        Ok(_) => Ok(()),
        Err(error) if !is_missing(&error) => Err(failed(format!("cannot look at the queue {url}"), error)),
        Err(_) if may_create => {
            let name = url.rsplit('/').next().unwrap_or(url);
            create_queue(client, name).await.map(drop)
        }
        Err(_) => Err(format!("cannot find the queue {url}; create it with `publish --create`").into()),
    }
}

/// Returns the URL of the queue with this name, which it creates if there is none.
pub(crate) async fn find_or_create_queue(client: &Client, name: &str) -> Result<String, BoxError> {
    match Box::pin(client.get_queue_url().queue_name(name).send()).await {
        Ok(found) => Ok(found.queue_url.unwrap_or_default()),
        Err(error) if is_missing(&error) => create_queue(client, name).await,
        Err(error) => Err(failed(format!("cannot look for the queue {name:?}"), error)),
    }
}

async fn create_queue(client: &Client, name: &str) -> Result<String, BoxError> {
    const FOURTEEN_DAYS: &str = "1209600";
    let mut request =
        (client.create_queue().queue_name(name)).attributes(QueueAttributeName::MessageRetentionPeriod, FOURTEEN_DAYS);
    if name.strip_suffix(".fifo").is_some() {
        request = request.attributes(QueueAttributeName::FifoQueue, "true");
    }
    let created = Box::pin(request.send()).await;
    let created = created.map_err(|error| failed(format!("cannot create the queue {name:?}"), error))?;
    Ok(created.queue_url.unwrap_or_default())
}

/// Returns about how many messages are not deleted yet. On AWS, the number can be a minute old.
pub(crate) async fn count_messages(client: &Client, url: &str) -> Result<u64, SdkError<GetQueueAttributesError>> {
    let request = (client.get_queue_attributes().queue_url(url))
        .attribute_names(QueueAttributeName::ApproximateNumberOfMessages)
        .attribute_names(QueueAttributeName::ApproximateNumberOfMessagesNotVisible)
        .attribute_names(QueueAttributeName::ApproximateNumberOfMessagesDelayed);
    let counts = Box::pin(request.send()).await?.attributes.unwrap_or_default();
    Ok(counts.values().filter_map(|count| count.parse::<u64>().ok()).sum())
}

/// AWS sends the first code, and some emulators the second.
fn is_missing(error: &impl ProvideErrorMetadata) -> bool {
    matches!(
        error.code(),
        Some("AWS.SimpleQueueService.NonExistentQueue" | "QueueDoesNotExist")
    )
}

/// The SDK's errors say little without their sources, which this one prints.
fn failed(text: String, error: impl Into<BoxError>) -> BoxError {
    Error::new(ErrorKind::Broker, text).with_source(error).into()
}
