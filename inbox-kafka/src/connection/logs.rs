//! Passes the logs of librdkafka to `tracing`.

use rdkafka::config::RDKafkaLogLevel;

/// Logs one line of a client, with the target `librdkafka`.
pub(crate) fn log(level: RDKafkaLogLevel, facility: &str, text: &str) {
    match level {
        RDKafkaLogLevel::Debug => tracing::debug!(target: "librdkafka", facility, "{text}"),
        RDKafkaLogLevel::Info | RDKafkaLogLevel::Notice => tracing::info!(target: "librdkafka", facility, "{text}"),
        _ => tracing::warn!(target: "librdkafka", facility, "{text}"),
    }
}
