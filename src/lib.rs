//! The inbox pattern (idempotent consumer) for Rust: a message changes your database only once, even if the broker
//! delivers it several times.
//!
//! The library records each processed message in your own database, in the same transaction as your changes. When a
//! message is delivered again, the library finds the record and skips the message. See [the
//! guarantee](inbox_core#the-guarantee).
//!
//! The guide in the repository's `docs/src` directory shows how to write a consumer and run it in production.
//!
#![cfg_attr(feature = "sqlite", doc = "```")]
#![cfg_attr(not(feature = "sqlite"), doc = "```ignore")]
//! use inbox::{Inbox, MessageId, sqlite::SqliteInbox};
//!
//! # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let folder = std::env::temp_dir().join(inbox::uuid::Uuid::new_v4().to_string());
//! # std::fs::create_dir(&folder)?;
//! # let path = folder.join("billing.db");
//! let inbox = Inbox::new(SqliteInbox::open(path).await?, "billing")?;
//! inbox.setup().await?;
//!
//! let outcome = inbox.process(MessageId::new("order-17")?, async |tx| {
//!     tx.execute_batch("CREATE TABLE IF NOT EXISTS invoices (order_id TEXT)")?;
//!     tx.execute("INSERT INTO invoices VALUES ('order-17')", [])
//! }).await?;
//! if outcome.may_acknowledge() { /* acknowledge the message */ }
//! # assert!(outcome.may_acknowledge());
//! # std::fs::remove_dir_all(folder)?;
//! # Ok(()) }
//! ```
//!
//! # Where to start
//!
//! | to do this | use |
//! | --- | --- |
//! | skip duplicates in your own consumer loop | [`Inbox::process`], with a [`MessageId`] |
//! | consume from a broker, with retries and dead letters | [`Consumer`], with [`Routes`] or a [`Handler`] |
//! | send a message when a transaction commits | [`Outbox`] and [`Relay`] |
//! | run work later or on a schedule | [`TypedMessage`], [`Inbox::enqueue`], [`Timer`] and [`Schedule`] |
//! | test your handlers | [`TestKit`] |
//! | write a tool for operators | [`inbox_core::operators`] |
//! | support another database or broker | [`inbox_core::store`] or [`inbox_consumer::broker`] |
//!
//! This page lists what most applications need. The other types and traits of [`inbox_core`] and [`inbox_consumer`] are
//! available under `inbox::` too.
//!
//! # Features
//!
//! Each feature enables a module or an API. The guide's *Features, defaults and errors* page lists the minimum Rust
//! version for each feature.
//!
//! | feature | module |
//! | --- | --- |
//! | `sqlite-bundled` (default) | `sqlite`, with a bundled SQLite library |
//! | `sqlite` | `sqlite`, linked against the system's SQLite library |
//! | `sqlite-sqlx` | `sqlite`, plus claims in sqlx 0.9 transactions |
//! | `postgres` | `postgres`, with sqlx 0.9 |
//! | `postgres-sqlx-0_8` | `postgres`, with sqlx 0.8 |
//! | `tokio-postgres` | `postgres`, with tokio-postgres |
//! | `sea-orm` | `postgres`, with SeaORM |
//! | `diesel-async` | `postgres`, with diesel-async 0.9 or 0.10 |
//! | `diesel-async-0_8` | `postgres`, with diesel-async 0.8 |
//! | `mysql` | `mysql`, for MySQL and MariaDB |
//! | `redis` | `redis` |
//! | `redis-tls` | `redis` with TLS, using rustls and the `ring` crypto provider |
//! | `redis-tls-no-provider` | `redis` with TLS, using the rustls crypto provider that your application already has |
//! | `mongodb` | `mongodb`, with TLS |
//! | `http` | `http`, an axum layer that replays the first response when a request is repeated |
//! | `nats` | `nats`, which connects the [`Consumer`] to NATS JetStream |
//! | `kafka` | `kafka`, which connects the [`Consumer`] to Kafka (needs a C++ compiler and `make`) |
//! | `kafka-tls` | `kafka` with TLS |
//! | `rabbitmq` | `rabbitmq`, which connects the [`Consumer`] to RabbitMQ |
//! | `rabbitmq-tls` | `rabbitmq` with TLS |
//! | `sqs` | `sqs`, which connects the [`Consumer`] to Amazon SQS, and publishes to SQS and SNS |
//! | `ui` | `ui`, a web UI for operators |
//! | `cron` | no module; `Schedule::cron`, for recurring messages with a time zone |
//! | `json` | no module; `Json`, which decodes JSON payloads for [`Routes`] |
//! | `service` | no module; `Service`, which starts and stops the components of an application |
//! | `opentelemetry` | no module; the consumer continues the trace in a message's `traceparent` header |
//! | `metrics` | no module; reports metrics through version 0.25 of the [`metrics`](https://docs.rs/metrics) crate |
//! | `metrics-0_24` | no module; reports metrics through version 0.24 of the `metrics` crate |

#![cfg_attr(docsrs, feature(doc_cfg))]

mod less_common;

#[doc(no_inline)]
pub use self::less_common::*;

// Inline only what most applications need, so that the crate's rustdoc front page stays short.
#[cfg(feature = "json")]
#[doc(inline)]
pub use inbox_consumer::Json;
#[doc(inline)]
pub use inbox_consumer::{
    BatchHandler, Checkpointing, Consumer, Handler, IdSource, MemoryBroker, OrderedIds, Outbox, Relay, Route, Routes,
    Schedule, Status, TestKit, handler_fn,
};
#[cfg(feature = "service")]
#[doc(inline)]
pub use inbox_consumer::{Probes, Service};
#[doc(inline)]
pub use inbox_core::{
    BatchOptions, BoxError, Claim, Delivery, Error, ErrorKind, Headers, Health, Inbox, InboxStore, MemoryInbox,
    Message, MessageId, NewMessage, Outcome, Priority, Result, RetryPolicy, Timer, TypedMessage,
};

/// Makes HTTP requests idempotent, with a layer for axum and other tower services.
#[cfg(feature = "http")]
#[doc(inline)]
pub use inbox_http as http;

/// Connects the [`Consumer`] to Kafka.
#[cfg(feature = "kafka")]
#[doc(inline)]
pub use inbox_kafka as kafka;

/// The store for MySQL and MariaDB.
#[cfg(feature = "mysql")]
#[doc(inline)]
pub use inbox_mysql as mysql;

/// Connects the [`Consumer`] to NATS JetStream.
#[cfg(feature = "nats")]
#[doc(inline)]
pub use inbox_nats as nats;

/// The PostgreSQL store.
#[cfg(any(
    feature = "postgres",
    feature = "postgres-sqlx-0_8",
    feature = "tokio-postgres",
    feature = "sea-orm",
    feature = "diesel-async",
    feature = "diesel-async-0_8"
))]
#[doc(inline)]
pub use inbox_postgres as postgres;

/// Connects the [`Consumer`] to RabbitMQ.
#[cfg(feature = "rabbitmq")]
#[doc(inline)]
pub use inbox_rabbitmq as rabbitmq;

/// The MongoDB store.
#[cfg(feature = "mongodb")]
#[doc(inline)]
pub use inbox_mongodb as mongodb;

/// The Redis store.
#[cfg(feature = "redis")]
#[doc(inline)]
pub use inbox_redis as redis;

/// The SQLite store.
#[cfg(feature = "sqlite")]
#[doc(inline)]
pub use inbox_sqlite as sqlite;

/// Connects the [`Consumer`] to Amazon SQS, and the [`Outbox`] to SQS and SNS.
#[cfg(feature = "sqs")]
#[doc(inline)]
pub use inbox_sqs as sqs;

/// A web UI for operators.
#[cfg(feature = "ui")]
#[doc(inline)]
pub use inbox_ui as ui;
