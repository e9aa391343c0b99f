//! Orders in an SQS queue.

use std::sync::Arc;
use std::time::Duration;

use aws_config::SdkConfig;
use inbox::Publisher;
use inbox::sqs::aws_sdk_sqs::Client;
use inbox::sqs::{SnsPublisher, Sqs, SqsPublisher, aws_sdk_sns};

use super::source::Source;
use crate::Result;
use crate::support::sqs::{config, count_messages, find_or_create_queue, require_queue};

#[derive(Clone)]
pub(crate) struct Orders {
    config: SdkConfig,
    client: Client,
    url: String,
}

impl Orders {
    pub(crate) async fn find(url: &str) -> Result<Self> {
        let config = config().await?;
        let client = Client::new(&config);
        require_queue(&client, url, false).await?;
        Ok(Self {
            config,
            client,
            url: url.into(),
        })
    }
}

impl Source for Orders {
    type Broker = Sqs;

    async fn subscribe(&self) -> Result<Sqs> {
        // Short, so that the next run continues soon after a crash.
        Ok(Sqs::new(self.client.clone(), &self.url)?.visibility_timeout(Duration::from_secs(5)))
    }

    async fn is_drained(&self) -> Result<bool> {
        Ok(count_messages(&self.client, &self.url).await? == 0)
    }

    async fn publisher(&self, subject: &str) -> Result<Arc<dyn Publisher>> {
        if subject.starts_with("arn:") {
            let client = aws_sdk_sns::Client::new(&self.config);
            return Ok(Arc::new(SnsPublisher::new(client, subject)?));
        }
        let url = find_or_create_queue(&self.client, subject).await?;
        Ok(Arc::new(SqsPublisher::new(self.client.clone(), url)?))
    }
}
