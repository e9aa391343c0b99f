//! Consumes messages from **Apache Kafka** with the [consumer of the inbox pattern](inbox_consumer::Consumer), and
//! [publishes](KafkaPublisher) those of an outbox.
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
//!     .in_order_of_keys()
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
//! The settings are those of librdkafka. TLS, SCRAM and OAuth need the feature `tls`. The Kafka user needs the
//! permission `Read` on the topics and the group, and `Write` on the topics to which it publishes.

// `Kafka` (broker.rs), a thread that owns the client (clients.rs, poller.rs, intake.rs) and one that looks for silent
// faults (inspector.rs) share the assigned partitions. The bookkeeping (assignment.rs, partition/, crashes.rs, health.rs)
// does no I/O. For checkpoints (log.rs), a third thread reads messages again (reader.rs).
mod assignment;
mod broker;
mod clients;
mod commit;
mod context;
mod crashes;
mod error;
mod health;
mod inspector;
mod intake;
mod log;
mod message;
mod neglect;
mod oauth;
mod offsets;
mod openssl;
mod partition;
mod poller;
mod publisher;
mod reader;
mod received;
mod settings;
mod shared;
mod signature;
mod stalls;
mod subscription;

pub use assignment::Receipt;
pub use broker::Kafka;
pub use message::ID_HEADER;
pub use oauth::Token;
pub use openssl::init_openssl;
pub use publisher::KafkaPublisher;
/// The Kafka client.
#[doc(no_inline)]
pub use rdkafka;
