//! [`PublisherContext`] implements the rdkafka producer callbacks for OAuth tokens, errors and logs.

use std::error::Error;
use std::sync::Arc;

use parking_lot::Mutex;
use rdkafka::ClientContext;
use rdkafka::client::OAuthToken;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::error::KafkaError;

use crate::connection::logs::log;
use crate::connection::oauth::TokenProvider;
use crate::error::ClientError;

/// The rdkafka callbacks shared by all of a publisher's producers.
#[derive(Clone)]
pub(crate) struct PublisherContext {
    tokens: TokenProvider,
    /// The latest client-level error, used to explain publish timeouts. Cleared when Kafka confirms a message.
    pub(crate) last_error: Arc<Mutex<Option<ClientError>>>,
}

impl PublisherContext {
    pub(crate) fn new(tokens: TokenProvider) -> Self {
        let last_error = Arc::default();
        Self { tokens, last_error }
    }
}

impl ClientContext for PublisherContext {
    const ENABLE_REFRESH_OAUTH_TOKEN: bool = true;

    fn log(&self, level: RDKafkaLogLevel, facility: &str, text: &str) {
        log(level, facility, text);
    }

    fn error(&self, error: KafkaError, reason: &str) {
        tracing::warn!(
            target: "librdkafka",
            code = "kafka_producer_error",
            %error,
            help = "If this persists, check the Kafka cluster and the producer's settings. Unpublished messages stay \
                    in the outbox.",
            "the Kafka producer reported an error, so publishing may be delayed: {reason}"
        );
        if let Some(error) = ClientError::new(&error, reason) {
            *self.last_error.lock() = Some(error);
        }
    }

    fn generate_oauth_token(&self, _: Option<&str>) -> Result<OAuthToken, Box<dyn Error>> {
        self.tokens.fetch()
    }
}
