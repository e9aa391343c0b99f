//! Consumes messages from **RabbitMQ** with the [inbox consumer](inbox_consumer::Consumer), and publishes outbox
//! messages to RabbitMQ.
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
//! A message's subject is its routing key, and its id is the `message_id` property. AMQP properties appear as the
//! `Amqp-Message-Id`, `Amqp-Correlation-Id`, `Amqp-Content-Type`, `Amqp-Content-Encoding`, `Amqp-Reply-To`,
//! `Amqp-Type`, `Amqp-App-Id`, `Amqp-User-Id` and `Amqp-Timestamp` headers. AMQP header values are converted as
//! follows: a number becomes text, an array becomes one header per element, and a table becomes JSON. The
//! `Amqp-Exchange` header holds the exchange name, and is absent for the default exchange.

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
