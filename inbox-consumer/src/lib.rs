//! The consumer of the inbox pattern. It fetches messages from a broker, processes each in a transaction of your
//! database, and acknowledges it after the commit.
//!
//! ```
//! use inbox_consumer::{Consumer, MemoryBroker};
//! use inbox_core::{BoxError, Inbox, MemoryInbox};
//!
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> inbox_core::Result<()> {
//! # let broker = MemoryBroker::new();
//! # let drained = broker.clone();
//! # let shutdown = async move { drained.drained().await };
//! let inbox = Inbox::new(MemoryInbox::with_state(Vec::new()), "billing")?;
//! Consumer::new(broker, inbox).until(shutdown).run(async |tx, message| {
//!     let order = message.payload.clone();
//!     tx.apply(move |invoices| invoices.push(order));
//!     Ok::<_, BoxError>(())
//! }).await?;
//! # Ok(()) }
//! ```
//!
//! | for | see |
//! | --- | --- |
//! | applications | [`Consumer`], [`ConsumerCounts`], [`Status`] |
//! | one handler per message type | [`Routes`], and `Json` with the `json` feature |
//! | recurring messages | [`Schedule`] |
//! | starting and stopping a whole application | `Service`, with the `service` feature |
//! | handlers that run on all cores | [`handler_fn`], [`Handler`], [`BatchHandler`] |
//! | sending messages in a transaction | [`Outbox`], [`Relay`] |
//! | tests | [`TestKit`], [`MemoryBroker`] |
//! | authors of broker crates | [`broker`], [`IdSource`], [`Publisher`] |

// See `INTERNALS.md` for how these modules fit together.
pub mod broker;
mod checkpoints;
mod consumer;
mod engine;
mod group;
mod handler;
mod json_field;
mod limits;
mod outbox;
mod panics;
#[cfg(feature = "service")]
mod service;
#[doc(hidden)]
pub mod stored_texts;
mod test_kit;
mod timers;

pub use broker::ids::{IdSource, OrderedIds};
pub use broker::memory::{BrokerEvent, MemoryBroker};
pub use broker::none::NoBroker;
pub use broker::publisher::Publisher;
#[doc(no_inline)]
pub use broker::{Broker, Committed, DeliveryOrder, FetchLimit, Fetched};
pub use consumer::{Consumer, Prepared, Routed};
pub use engine::counts::{ConsumerCounts, LiveCounts};
pub use engine::options::Checkpointing;
pub use engine::status::{LiveStatus, Status};
#[cfg(feature = "json")]
pub use handler::routes::Json;
pub use handler::routes::{Failed, Next, Payload, Route, RouteFn, RouteFor, Routes, StepFn, WrapperFn};
pub use handler::{BatchHandler, Handler, HandlerFn, handler_fn};
pub use outbox::{Outbox, Relay};
#[cfg(feature = "service")]
pub use service::{Probes, Service, Stop};
pub use test_kit::{Delivered, TestKit};
pub use timers::schedule::{Missed, Schedule};
