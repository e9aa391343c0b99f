//! Runs the conformance suite for brokers.

use std::time::Duration;

use inbox_conformance::async_trait;
use inbox_conformance::broker::{Fixture, Law, Publishing};
use inbox_core::{Headers, Result};
use inbox_nats::async_nats::jetstream::consumer::pull::Config;
use inbox_nats::async_nats::{self, HeaderMap, jetstream};
use inbox_nats::{JetStream, JetStreamPublisher};
use inbox_test_servers::Proxy;

use crate::Server;

inbox_conformance::broker_laws!(Subscription::new().await);

struct Subscription {
    server: Server,
    proxy: Proxy,
}

impl Subscription {
    async fn new() -> Self {
        let server = Server::start().await;
        let config = Config {
            ack_wait: Duration::from_secs(2),
            ..Config::default()
        };
        server.consumer(config).await;
        let proxy = Proxy::before("127.0.0.1", server.nats.port());
        Self { server, proxy }
    }
}

#[async_trait]
impl Fixture for Subscription {
    type Broker = JetStream;

    async fn connect(&self) -> Result<JetStream> {
        let client = async_nats::connect(format!("127.0.0.1:{}", self.proxy.port())).await;
        let context = jetstream::new(client.unwrap());
        let consumer = context.get_consumer_from_stream("billing", "ORDERS").await.unwrap();
        Ok(JetStream::new(consumer)?.context(context))
    }

    async fn publish(&self, id: Option<&str>, headers: &Headers, payload: &[u8]) -> Result<()> {
        let mut map = HeaderMap::new();
        for (name, value) in headers.iter().chain(id.map(|id| ("Nats-Msg-Id", id.as_bytes()))) {
            map.append(name, std::str::from_utf8(value).unwrap());
        }
        let context = &self.server.context;
        let sent = context.publish_with_headers("orders.a", map, payload.to_vec().into());
        sent.await.unwrap().await.unwrap();
        Ok(())
    }

    async fn disconnect(&self) -> Result<()> {
        self.proxy.cut();
        Ok(())
    }

    async fn publisher(&self) -> Result<Option<Publishing>> {
        let publisher = JetStreamPublisher::new(self.server.context.clone());
        Ok(Some(Publishing::new(publisher, "orders.a", "no.stream")))
    }

    fn cannot(&self, law: Law) -> Option<String> {
        (law == Law::BinaryHeaders).then(|| "async-nats only supports headers in UTF-8".into())
    }
}
