//! Consumes messages from **Amazon SQS** with the [consumer of the inbox pattern](inbox_consumer::Consumer), and
//! publishes those of an outbox to SQS or **Amazon SNS**.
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
//! This crate turns on no HTTP client in AWS's SDK. Your own dependency on `aws-config` does that by default.
//!
//! # Messages
//!
//! The attributes of a message are its headers, and its id is the attribute [`Message-Id`](ID_HEADER). Its subject is
//! the attribute `Inbox-Subject`, or else the name of the queue. On a FIFO queue, its [key](inbox_core::Message::key)
//! is its message group.
//!
//! [`Sqs::system_attributes`] adds SQS's own attributes to the headers, and continues traces of X-Ray.
//!
//! The publishers send text as it is. Another payload is sent in base64, with the attribute `Inbox-Encoding`. Headers
//! that cannot be attributes of text share the attribute `Inbox-Headers`. [`Sqs`] reverses both.

mod broker;
mod connection;
mod delivery;
mod error;
mod fetch;
mod lambda;
mod message;
mod publisher;
mod settings;

/// AWS's client for SNS.
#[doc(no_inline)]
pub use aws_sdk_sns;
/// AWS's client for SQS.
#[doc(no_inline)]
pub use aws_sdk_sqs;
pub use broker::Sqs;
pub use delivery::receipt::Receipt;
pub use lambda::read_lambda_record;
pub use message::format::{ID_HEADER, SNS_ID_HEADER, SQS_ID_HEADER};
pub use publisher::{SnsPublisher, SqsPublisher};
