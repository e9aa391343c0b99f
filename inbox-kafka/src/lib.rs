//! Connects the consumer of the inbox pattern to Kafka.

pub use rdkafka;
