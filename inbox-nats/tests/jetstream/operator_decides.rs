//! Histories in which an operator decides whether messages run again.

use inbox_consumer::IdSource;
use inbox_nats::JetStream;
use serde_json::json;

use crate::Server;
use crate::doubts::{self, Fixture};

impl Fixture for Server {
    type Broker = JetStream;

    const START: u64 = 1;
    const TAGS_ACKS: bool = false;

    async fn create() -> Self {
        Self::with_durable(json!({})).await
    }

    async fn connect(&self, ids: IdSource) -> JetStream {
        self.broker().await.ids(ids)
    }

    async fn send(&self, payload: &str) {
        self.publish(&[], payload).await;
    }

    async fn rewind(&self) {
        self.create_again(json!({})).await;
    }
}

doubts::tests!(Server);
