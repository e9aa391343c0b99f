//! Consumes messages from **NATS JetStream** with the [inbox consumer](inbox_consumer::Consumer).
//!
//! ```
//! use inbox_consumer::Consumer;
//! use inbox_core::{BoxError, Inbox, MemoryInbox};
//! use inbox_nats::JetStream;
//! use inbox_nats::async_nats::{self, jetstream};
//!
//! # #[tokio::main] async fn main() -> Result<(), BoxError> {
//! # let server = inbox_test_servers::Nats::start();
//! # let url = server.url();
//! let jetstream = jetstream::new(async_nats::connect(url).await?);
//! let stream = jetstream.get_or_create_stream(jetstream::stream::Config {
//!     name: "ORDERS".into(),
//!     subjects: vec!["orders.>".into()],
//!     ..Default::default()
//! }).await?;
//! let consumer = stream.get_or_create_consumer("billing", jetstream::consumer::pull::Config {
//!     durable_name: Some("billing".into()),
//!     ..Default::default()
//! }).await?;
//! # let mut id = async_nats::HeaderMap::new();
//! # id.insert("Nats-Msg-Id", "order-17");
//! # jetstream.publish_with_headers("orders.created", id, "250".into()).await?.await?;
//!
//! // Use a database in production. This store is for tests.
//! let inbox = Inbox::new(MemoryInbox::with_state(0), "billing")?;
//! # let seen = inbox.clone();
//! # let shutdown = async move { while seen.store().state(|total| *total) == 0 { tokio::task::yield_now().await } };
//! # #[cfg(any())]
//! let shutdown = async { tokio::signal::ctrl_c().await.ok(); };
//! let counts = Consumer::new(JetStream::new(consumer)?.context(jetstream), inbox)
//!     .until(shutdown)
//!     .run(async |tx, message| {
//!         let cents: u64 = std::str::from_utf8(&message.payload)?.parse()?;
//!         tx.apply(move |total| *total += cents);
//!         Ok::<_, BoxError>(())
//!     })
//!     .await?;
//! assert_eq!(counts.processed, 1);
//! # Ok(()) }
//! ```
//!
//! # The consumer on the server
//!
//! Use a durable pull consumer with explicit acks, which is the default. Leave `max_deliver` unlimited: the inbox
//! limits attempts itself and keeps failed messages as dead letters, whereas the server would drop them. `ack_wait`
//! determines how soon the server redelivers the messages of a crashed process.
//!
//! The NATS user needs permission to subscribe to `_INBOX.>`, and to publish to
//! `$JS.API.CONSUMER.MSG.NEXT.STREAM.CONSUMER`, `$JS.API.CONSUMER.INFO.STREAM.CONSUMER`, `$JS.ACK.STREAM.CONSUMER.>`
//! and `$JS.ACK.*.*.STREAM.CONSUMER.>` (the ack subject that newer servers may use).
//! [Checkpoints](inbox_consumer::Consumer::checkpoints) also need `$JS.API.STREAM.MSG.GET.STREAM`. If you also allow
//! `$JS.API.STREAM.INFO.STREAM`, the consumer warns about stream settings that can drop messages.
//!
//! For TLS and credentials, enable the relevant async-nats features in your own `Cargo.toml`.

mod broker;
mod connection;
mod delivery;
mod fetch;
mod log;
mod message;
mod publisher;
mod settings;

/// The NATS client.
#[doc(no_inline)]
pub use async_nats;
pub use broker::JetStream;
pub use delivery::receipt::Receipt;
pub use publisher::JetStreamPublisher;
