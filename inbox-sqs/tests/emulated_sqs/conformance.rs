//! The suite for brokers, on both kinds of queue.

use std::time::Duration;

use aws_sdk_sqs::primitives::Blob;
use aws_sdk_sqs::types::MessageAttributeValue;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use inbox_conformance::async_trait;
use inbox_conformance::broker::{Fixture, Law, Outcome, Publishing, run_law};
use inbox_core::{Headers, Result};
use inbox_sqs::Sqs;
use inbox_test_servers::unique_name;

use crate::support::{FIFO, Orders, STANDARD};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Groups {
    None,
    /// Most laws hold a message while they wait for a later one, which SQS allows only in different groups.
    OnePerMessage,
    One,
}

struct Queue(Orders, Groups);

impl Queue {
    async fn new(groups: Groups) -> Self {
        let ending = if groups == Groups::None { STANDARD } else { FIFO };
        Self(Orders::new(ending).await, groups)
    }
}

#[async_trait]
impl Fixture for Queue {
    type Broker = Sqs;

    async fn connect(&self) -> Result<Sqs> {
        Ok(self.0.broker().visibility_timeout(Duration::from_secs(3)))
    }

    /// Writes the format by hand, so that a change of it shows.
    async fn publish(&self, id: Option<&str>, headers: &Headers, payload: &[u8]) -> Result<()> {
        let (body, encoding) = match str::from_utf8(payload) {
            Ok("") => ("empty".into(), Some("empty")),
            Ok(text) => (text.into(), None),
            Err(_) => (BASE64_STANDARD.encode(payload), Some("base64")),
        };
        let own = [("Message-Id", id), ("Inbox-Encoding", encoding)].into_iter();
        let own = own.filter_map(|(name, value)| Some((name, value?.as_bytes())));
        let mut request = self.0.client.send_message().queue_url(&self.0.url).message_body(body);
        for (name, value) in headers.iter().chain(own) {
            let attribute = MessageAttributeValue::builder();
            let attribute = match str::from_utf8(value) {
                Ok(text) => attribute.data_type("String").string_value(text),
                Err(_) => attribute.data_type("Binary").binary_value(Blob::new(value)),
            };
            request = request.message_attributes(name, attribute.build().unwrap());
        }
        let group = match self.1 {
            Groups::None => None,
            Groups::OnePerMessage => Some(unique_name()),
            Groups::One => Some("all".into()),
        };
        let request = request.set_message_deduplication_id(group.as_ref().map(|_| unique_name()));
        request.set_message_group_id(group).send().await.unwrap();
        Ok(())
    }

    async fn disconnect(&self) -> Result<()> {
        self.0.proxy.cut();
        Ok(())
    }

    async fn publisher(&self) -> Result<Option<Publishing>> {
        // Any subject reaches the queue, unless it does not fit into a message.
        Ok(Some(Publishing::new(self.0.publisher(), "orders", "x".repeat(1 << 20))))
    }

    fn cannot(&self, law: Law) -> Option<String> {
        (law == Law::Order && self.1 == Groups::OnePerMessage).then(|| "see `order_within_a_group`".into())
    }
}

mod standard {
    inbox_conformance::broker_laws!(super::Queue::new(super::Groups::None).await);
}

mod fifo {
    use super::{Groups, Law, Outcome, Queue, run_law};

    inbox_conformance::broker_laws!(Queue::new(Groups::OnePerMessage).await);

    #[tokio::test]
    async fn order_within_a_group() {
        let outcome = run_law(Law::Order, Queue::new(Groups::One).await).await;
        assert!(matches!(outcome, Outcome::Passed), "{outcome:?}");
    }
}
