//! Forwards librdkafka's log output to `tracing`.

use rdkafka::config::RDKafkaLogLevel;

/// Emits a librdkafka log line under the `librdkafka` target.
pub(crate) fn log(level: RDKafkaLogLevel, facility: &str, text: &str) {
    match level {
        RDKafkaLogLevel::Debug => tracing::debug!(target: "librdkafka", facility, "{text}"),
        RDKafkaLogLevel::Info | RDKafkaLogLevel::Notice => tracing::info!(target: "librdkafka", facility, "{text}"),
        _ => tracing::warn!(
            target: "librdkafka",
            code = "kafka_client_warning",
            facility,
            help = "This line alone does not mean data loss, and the client retries most errors. If it persists, check \
                    that the Kafka brokers are reachable, the client's credentials, and the consumer lag. `facility` \
                    is librdkafka's log category.",
            "the Kafka client library reported a problem: {text}"
        ),
    }
}
