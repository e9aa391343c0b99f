//! Consumes messages from **RabbitMQ** with the [consumer of the inbox pattern](inbox_consumer::Consumer), and
//! publishes those of an outbox.
//!
//! ```no_run
//! use inbox_consumer::Consumer;
//! use inbox_core::{BoxError, Inbox, MemoryInbox};
//! use inbox_rabbitmq::{Endpoint, Queue, RabbitMq};
//!
//! # #[tokio::main] async fn main() -> Result<(), BoxError> {
//! let endpoint = Endpoint::new("amqp://localhost")?;
//! let queue = Queue::quorum("billing").bind("amq.topic", "orders.*");
//! let broker = RabbitMq::connect(endpoint, queue).await?;
//!
//! // Use a database in production. This store is for tests.
//! let inbox = Inbox::new(MemoryInbox::with_state(0), "billing")?;
//! Consumer::new(broker, inbox)
//!     .run(async |tx, message| {
//!         let cents: u64 = std::str::from_utf8(&message.payload)?.parse()?;
//!         tx.apply(move |total| *total += cents);
//!         Ok::<_, BoxError>(())
//!     })
//!     .await?;
//! # Ok(()) }
//! ```
//!
//! # Messages
//!
//! The subject of a message is its routing key, and its id is the property `message_id`. Properties appear as the
//! headers `Amqp-Message-Id`, `Amqp-Correlation-Id`, `Amqp-Content-Type`, `Amqp-Content-Encoding`, `Amqp-Reply-To`,
//! `Amqp-Type`, `Amqp-App-Id`, `Amqp-User-Id` and `Amqp-Timestamp`. In headers, numbers become text, an array becomes
//! one header per element, and a table becomes JSON. The header `Amqp-Exchange` names the exchange, unless that is the
//! default one.

mod broker;
mod connection;
mod delivery;
mod error;
mod fetch;
mod message;
mod publisher;
mod settings;

pub use broker::RabbitMq;
pub use connection::endpoint::Endpoint;
pub use delivery::receipt::Receipt;
/// The RabbitMQ client.
#[doc(no_inline)]
pub use lapin;
pub use message::properties::{EXCHANGE_HEADER, MESSAGE_ID_HEADER};
pub use publisher::RabbitMqPublisher;
pub use settings::queue::Queue;
