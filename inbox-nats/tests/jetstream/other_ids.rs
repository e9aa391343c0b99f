//! A running service gets another source of ids.

use inbox_consumer::IdSource;
use inbox_nats::JetStream;
use inbox_nats::async_nats::jetstream::consumer::pull::Config;

use crate::Server;
use crate::first_day::{self, Fixture, ID_HEADER};

impl Fixture for Server {
    type Broker = JetStream;

    const START: u64 = 1;

    async fn connect(&self, ids: IdSource) -> JetStream {
        let broker = JetStream::new(self.consumer(Config::default()).await).unwrap();
        broker.context(self.context.clone()).ids(ids)
    }

    async fn send(&self, event: &str) {
        self.publish(&[(ID_HEADER, event)], event).await;
    }
}

#[tokio::test]
async fn first_day_with_a_fallback() {
    first_day::with_a_fallback(Server::start().await).await;
}

#[tokio::test]
async fn first_day_with_a_replaced_source() {
    first_day::with_a_replaced_source(Server::start().await).await;
}
