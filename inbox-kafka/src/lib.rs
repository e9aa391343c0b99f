//! Consumes messages from **Apache Kafka** with the [inbox consumer](inbox_consumer::Consumer), and
//! [publishes](KafkaPublisher) outbox messages to Kafka.
//!
//! ```no_run
//! use inbox_consumer::Consumer;
//! use inbox_core::{BoxError, Inbox, MemoryInbox};
//! use inbox_kafka::Kafka;
//! use inbox_kafka::rdkafka::ClientConfig;
//!
//! # #[tokio::main] async fn main() -> Result<(), BoxError> {
//! let mut config = ClientConfig::new();
//! config.set("bootstrap.servers", "localhost:9092").set("group.id", "billing");
//!
//! // Use a database in production. This store is for tests.
//! let inbox = Inbox::new(MemoryInbox::with_state(0), "billing")?;
//! Consumer::new(Kafka::new(&config, &["orders"])?, inbox)
//!     .concurrency(16)
//!     .run(async |tx, message| {
//!         let cents: u64 = std::str::from_utf8(&message.payload)?.parse()?;
//!         tx.apply(move |total| *total += cents);
//!         Ok::<_, BoxError>(())
//!     })
//!     .await?;
//! # Ok(()) }
//! ```
//!
//! Clients are configured with librdkafka's settings. TLS, SCRAM and OAuth require the `tls` feature. The Kafka user
//! needs `Read` permission on the topics and the group, and `Write` permission on the topics that it publishes to.

mod broker;
mod connection;
mod delivery;
mod error;
mod fetch;
mod log;
mod message;
mod publisher;
mod settings;

pub use broker::Kafka;
pub use connection::oauth::Token;
pub use connection::openssl::init_openssl;
pub use delivery::assignment::Receipt;
pub use message::ID_HEADER;
pub use publisher::KafkaPublisher;
/// The Kafka client.
#[doc(no_inline)]
pub use rdkafka;
