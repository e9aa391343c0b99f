//! [`ProtocolCheck`] detects a server that is too old for `group.protocol=consumer`, such as Kafka 3.
//!
//! librdkafka reports no error for such a server. It connects to the group's coordinator, and then never sends the
//! heartbeat that would join the group. Only its statistics show that, and they cannot be turned off again, so we use a
//! temporary client.

use std::error::Error;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use rdkafka::client::OAuthToken;
use rdkafka::consumer::{BaseConsumer, Consumer, ConsumerContext};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::statistics::Broker;
use rdkafka::{ClientConfig, ClientContext, Statistics};

use super::state::spawn;
use crate::connection::oauth::TokenProvider;
use crate::settings;

/// librdkafka sends its first heartbeat as soon as it has connected to the coordinator. We allow it this long.
const HEARTBEAT_TIMEOUT_MS: i64 = 3_000;

const TIMEOUT: Duration = Duration::from_secs(10);
const TICK: Duration = Duration::from_millis(20);

pub(crate) struct ProtocolCheck {
    config: ClientConfig,
    topics: Vec<String>,
    tokens: TokenProvider,
    is_supported: OnceLock<bool>,
}

struct Context {
    tokens: TokenProvider,
    is_supported: OnceLock<bool>,
}

impl ProtocolCheck {
    pub(crate) fn new(consumer: &ClientConfig, topics: Vec<String>, tokens: TokenProvider) -> Self {
        Self {
            config: settings::for_protocol_check(consumer),
            topics,
            tokens,
            is_supported: OnceLock::new(),
        }
    }

    /// Fails if the server lacks the protocol, or does not respond. Blocks until the first call that finds out.
    pub(crate) fn run(&self) -> KafkaResult<()> {
        if self.is_supported.get().is_none() {
            self.try_to_join()?;
        }
        match self.is_supported.get() {
            Some(true) => Ok(()),
            Some(false) => Err(KafkaError::Global(Code::UnsupportedFeature)),
            None => Err(KafkaError::Global(Code::OperationTimedOut)),
        }
    }

    fn try_to_join(&self) -> KafkaResult<()> {
        let client: BaseConsumer<_> = self.config.create_with_context(Context {
            tokens: self.tokens.clone(),
            is_supported: OnceLock::new(),
        })?;
        client.subscribe(&self.topics.iter().map(String::as_str).collect::<Vec<_>>())?;
        let began = Instant::now();
        while self.is_supported.get().is_none() && began.elapsed() < TIMEOUT {
            client.poll(TICK);
            if let Some(is_supported) = client.context().is_supported.get() {
                self.is_supported.get_or_init(|| *is_supported);
            }
        }
        // Dropping a client waits until it has left the group, which it cannot do without the protocol.
        spawn("inbox-kafka-drop", || drop(client)).ok();
        Ok(())
    }
}

impl ClientContext for Context {
    const ENABLE_REFRESH_OAUTH_TOKEN: bool = true;

    fn stats(&self, statistics: Statistics) {
        let has_sent = statistics.brokers.values().any(has_sent_heartbeat);
        let group = statistics.cgrp.filter(|group| group.state == "up");
        if has_sent || group.is_some_and(|group| group.stateage >= HEARTBEAT_TIMEOUT_MS) {
            self.is_supported.get_or_init(|| has_sent);
        }
    }

    /// Ignores errors. The rejection of this client is intended, and the consuming client reports all others too.
    fn error(&self, _: KafkaError, _: &str) {}

    fn generate_oauth_token(&self, _: Option<&str>) -> Result<OAuthToken, Box<dyn Error>> {
        self.tokens.fetch()
    }
}

impl ConsumerContext for Context {}

/// librdkafka omits this heartbeat from its counts by request type, so we compare those counts with the total.
fn has_sent_heartbeat(node: &Broker) -> bool {
    let others = node.req.iter().filter(|(name, _)| *name != "ConsumerGroupHeartbeat");
    node.tx > others.map(|(_, count)| count.unsigned_abs()).sum()
}
