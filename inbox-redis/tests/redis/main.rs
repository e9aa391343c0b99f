//! Runs the conformance suite on Redis, and tests behaviour that is specific to Redis.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod checkpoints;
mod commit;
mod conformance;
mod connection;
mod consumer;
mod dequeued;
mod enqueue;
mod eviction;
mod growth;
mod lanes;
mod listen;
mod managed;
mod ordered_ids;
mod outages;
mod outcomes;
mod pending;
mod permissions;
mod proxies;
mod refused_writes;
mod released;
mod replicas;
mod retention;
mod schema;
mod shards;
#[path = "../../../tests/support/startup.rs"]
mod startup;
#[cfg(feature = "tls")]
mod tls;
mod unsafe_settings;
mod upkeep;

use std::sync::atomic::AtomicI64;

use inbox_core::{BoxError, Inbox, MessageId, Outcome, Result};
use inbox_redis::redis::aio::MultiplexedConnection;
use inbox_redis::redis::{AsyncConnectionConfig, Client, Cmd, ConnectionAddr, FromRedisValue, Value, cmd};
use inbox_redis::{Builder, RedisInbox};
use inbox_test_servers::{Clock, Proxy, Redis, redis_url, unique_name};
use inbox_test_support::Wait;

const WAIT: Wait = Wait::seconds(120).every_millis(50);

/// A key prefix that only one test uses, and an inbox with this prefix.
struct Database {
    url: String,
    prefix: String,
    inbox: Inbox<RedisInbox>,
    connection: MultiplexedConnection,
    _server: Option<Redis>,
    /// The clock of a private server, and how many seconds it is ahead.
    clock: Option<(Clock, AtomicI64)>,
}

impl Database {
    /// Uses the server that all tests share.
    async fn new() -> Self {
        Self::on(&redis_url()).await
    }

    /// Starts a server for this test alone, so that scans do not read the keys of other tests.
    async fn private() -> Self {
        let mut server = Redis::start(&Redis::DURABLE);
        let clock = Clock::of(&mut server).ok();
        let database = Self::on(&server.url()).await;
        Self {
            _server: Some(server),
            clock: clock.map(|clock| (clock, AtomicI64::new(0))),
            ..database
        }
    }

    async fn on(url: &str) -> Self {
        Self::with(RedisInbox::builder(), url).await
    }

    async fn with(builder: Builder, url: &str) -> Self {
        let prefix = unique_name();
        let store = builder.prefix(&prefix).connect(url).await.unwrap();
        let client = Client::open(url).unwrap();
        let patient = AsyncConnectionConfig::new()
            .set_connection_timeout(None)
            .set_response_timeout(None);
        Self {
            url: url.into(),
            prefix,
            inbox: Inbox::new(store, "group").unwrap(),
            connection: client
                .get_multiplexed_async_connection_with_config(&patient)
                .await
                .unwrap(),
            _server: None,
            clock: None,
        }
    }

    /// Opens another inbox with the same records. It can have other options, and use another URL.
    async fn inbox_with(&self, builder: Builder, url: &str) -> Inbox<RedisInbox> {
        let store = builder.prefix(&self.prefix).connect(url).await.unwrap();
        Inbox::new(store, "group").unwrap()
    }

    /// Returns the key that counts the effects of a message.
    fn effect(&self, message: &str) -> String {
        format!("{}:effect:{message}", self.prefix)
    }

    async fn count_effects(&self, message: &str) -> u64 {
        let count: Option<u64> = self.run(cmd("GET").arg(self.effect(message))).await;
        count.unwrap_or(0)
    }

    /// Runs a command on a connection that does not belong to the store.
    async fn run<T: FromRedisValue>(&self, command: &Cmd) -> T {
        command.query_async(&mut self.connection.clone()).await.unwrap()
    }

    /// Runs a command whose words are separated by spaces.
    async fn run_words(&self, command: &str) {
        let mut words = command.split(' ');
        let _: Value = self
            .run(cmd(words.next().unwrap()).arg(words.collect::<Vec<_>>()))
            .await;
    }

    /// Processes a message. Its effect is to increase the message's counter.
    async fn process(&self, inbox: &Inbox<RedisInbox>, message: &str) -> Result<Outcome<()>> {
        let handler = async |tx: &mut inbox_redis::RedisTx| {
            tx.pipe().incr(self.effect(message), 1);
            Ok::<_, BoxError>(())
        };
        inbox.process(id(message), handler).await
    }
}

/// Returns the host and the port of a URL.
fn address(url: &str) -> (String, u16) {
    match Client::open(url).unwrap().get_connection_info().addr() {
        ConnectionAddr::Tcp(host, port) => (host.clone(), *port),
        other => panic!("a proxy cannot reach {other}"),
    }
}

/// Returns a proxy before a server, and its URL.
fn proxy_before(url: &str) -> (Proxy, String) {
    let (host, port) = address(url);
    let proxy = Proxy::before(&host, port);
    let url = format!("redis://127.0.0.1:{}", proxy.port());
    (proxy, url)
}

/// Runs `operation` while the proxy drops each request that contains `text`, including the store's retries.
async fn while_dropping<T>(proxy: &Proxy, text: &'static [u8], operation: impl Future<Output = T>) -> T {
    let mut operation = Box::pin(operation);
    loop {
        proxy.swallow(&[text]);
        if let Ok(result) = tokio::time::timeout(std::time::Duration::from_millis(10), &mut operation).await {
            proxy.swallow(&[]);
            return result;
        }
    }
}

fn id(message: &str) -> MessageId {
    MessageId::new(message).unwrap()
}
