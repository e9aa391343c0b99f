//! [`Orders`]: a new queue, and messages to send through it.

use std::time::{Duration, Instant};

use aws_sdk_sqs::Client;
use inbox_consumer::{Broker, Committed, Fetched, Publisher};
use inbox_core::{Error, Message, Result};
use inbox_sqs::{Receipt, Sqs, SqsPublisher};
use inbox_test_aws::samples::assert_unchanged;
use inbox_test_servers::{ElasticMq, Proxy, unique_name};

use crate::aws;
pub(crate) use inbox_test_aws::samples::{awkward_messages, message};

pub(crate) const STANDARD: &str = "";
pub(crate) const FIFO: &str = ".fifo";

const PATIENCE: Duration = Duration::from_secs(150);

pub(crate) struct Orders {
    pub(crate) name: String,
    pub(crate) url: String,
    pub(crate) client: Client,
    /// Only the brokers use it.
    pub(crate) proxy: Proxy,
}

impl Orders {
    pub(crate) async fn new(ending: &str) -> Self {
        let (port, name) = (ElasticMq::shared().port(), unique_name() + ending);
        let client = aws::sqs(port);
        Self {
            url: aws::create_queue(&client, &name, &[]).await.unwrap(),
            name,
            client,
            proxy: Proxy::before("127.0.0.1", port),
        }
    }

    pub(crate) fn broker(&self) -> Sqs {
        Sqs::new(aws::sqs(self.proxy.port()), &self.url).unwrap()
    }

    pub(crate) fn publisher(&self) -> SqsPublisher {
        SqsPublisher::new(self.client.clone(), &self.url).unwrap()
    }
}

/// Publishes each message until it is no longer held up by an outage, which a slow machine can cause.
pub(crate) async fn relay(publisher: &impl Publisher, messages: &[&Message]) -> Vec<Result<()>> {
    let deadline = Instant::now() + PATIENCE;
    let mut results = publisher.publish(messages).await;
    assert_eq!(results.len(), messages.len());
    for (result, message) in results.iter_mut().zip(messages) {
        while result.as_ref().is_err_and(Error::is_retryable) && Instant::now() < deadline {
            *result = publisher.publish(&[message]).await.remove(0);
        }
    }
    results
}

pub(crate) async fn publish(publisher: &impl Publisher, messages: &[Message]) {
    let results = relay(publisher, &messages.iter().collect::<Vec<_>>()).await;
    results.into_iter().for_each(Result::unwrap);
}

/// Fetches and acknowledges this many different messages.
pub(crate) async fn receive(broker: &Sqs, count: usize) -> Vec<Fetched<Receipt>> {
    let (deadline, mut all) = (Instant::now() + PATIENCE, Vec::<Fetched<Receipt>>::new());
    while all.len() < count {
        let answer = broker.fetch(count - all.len()).await;
        assert!(
            Instant::now() < deadline,
            "only {} messages, then {answer:?}",
            all.len()
        );
        for fetched in answer.unwrap_or_default() {
            broker.ack(Committed::for_tests(fetched.receipt.clone())).await.unwrap();
            if all.iter().all(|earlier| earlier.message.id != fetched.message.id) {
                all.push(fetched);
            }
        }
    }
    all
}

pub(crate) async fn assert_arrive_unchanged(broker: &Sqs, sent: &[Message]) {
    assert_unchanged(&receive(broker, sent.len()).await, sent);
}
