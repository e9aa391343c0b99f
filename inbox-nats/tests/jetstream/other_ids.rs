//! A running service gets another source of ids.

use inbox_consumer::{Consumer, IdSource};
use inbox_core::ErrorKind;
use inbox_nats::JetStream;
use inbox_nats::async_nats::jetstream::consumer::pull::Config;

use crate::first_day::{self, Fixture, ID_HEADER};
use crate::{Server, WAIT, inbox, write};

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

#[tokio::test]
async fn each_subscription_of_a_group_keeps_its_own_source() {
    let (server, inbox) = (Server::start().await, inbox());
    let start = async |name: &str, header: &str| {
        let config = Config {
            durable_name: Some(name.into()),
            ..Config::default()
        };
        let durable = server.context.create_consumer_on_stream(config, "ORDERS").await;
        let broker = JetStream::new(durable.unwrap()).unwrap().id_header(header);
        let consumer = Consumer::new(broker, inbox.clone());
        let status = consumer.status();
        let is_ready = WAIT.until("the start", move || status.get().is_ready());
        consumer.until(is_ready).run(write).await
    };
    start("billing", "Nats-Msg-Id").await.unwrap();
    start("invoicing", ID_HEADER).await.unwrap();
    let error = start("billing", ID_HEADER).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput);
}
