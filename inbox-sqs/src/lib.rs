//! Consumes messages from **Amazon SQS** with the [inbox consumer](inbox_consumer::Consumer), and publishes outbox
//! messages to SQS or **Amazon SNS**.
//!
//! ```no_run
//! use inbox_consumer::Consumer;
//! use inbox_core::{BoxError, Inbox, MemoryInbox};
//! use inbox_sqs::{Sqs, aws_sdk_sqs::Client};
//!
//! async fn bill(client: Client) -> Result<(), BoxError> {
//!     let broker = Sqs::new(client, "https://sqs.eu-west-1.amazonaws.com/123456789012/billing")?;
//!
//!     // Use a database in production. This store is for tests.
//!     let inbox = Inbox::new(MemoryInbox::with_state(0), "billing")?;
//!     Consumer::new(broker, inbox)
//!         .batch(10)
//!         .run(async |tx, message| {
//!             let cents: u64 = std::str::from_utf8(&message.payload)?.parse()?;
//!             tx.apply(move |total| *total += cents);
//!             Ok::<_, BoxError>(())
//!         })
//!         .await?;
//!     Ok(())
//! }
//! ```
//!
//! This crate does not enable an HTTP client in the AWS SDK. Your own dependency on `aws-config` enables one by
//! default.
//!
//! # Messages
//!
//! SQS message attributes become headers, and the [`Message-Id`](ID_HEADER) attribute supplies the message id. The
//! subject comes from the `Inbox-Subject` attribute, and defaults to the queue name. On a FIFO queue, the message group
//! is the message's [key](inbox_core::Message::key).
//!
//! [`Sqs::system_attributes`] adds SQS system attributes to the headers, and propagates X-Ray traces.
//!
//! The publishers send text payloads unchanged. Other payloads are base64-encoded and marked with the `Inbox-Encoding`
//! attribute. Headers that cannot be sent as string attributes are packed into the `Inbox-Headers` attribute. [`Sqs`]
//! decodes both.

mod broker;
mod connection;
mod delivery;
mod error;
mod fetch;
mod lambda;
mod message;
mod publisher;
mod settings;

/// The AWS SDK for SNS.
#[doc(no_inline)]
pub use aws_sdk_sns;
/// The AWS SDK for SQS.
#[doc(no_inline)]
pub use aws_sdk_sqs;
pub use broker::Sqs;
pub use delivery::receipt::Receipt;
pub use lambda::read_lambda_record;
pub use message::format::{ID_HEADER, SNS_ID_HEADER, SQS_ID_HEADER};
pub use publisher::{SnsPublisher, SqsPublisher};
