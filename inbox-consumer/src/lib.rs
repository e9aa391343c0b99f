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
//! | one handler per type of message | [`Routes`], and `Json` with the feature `json` |
//! | recurring messages | [`Schedule`] |
//! | one start and stop for a whole program | `Service`, with the feature `service` |
//! | handlers that run on all cores | [`handler_fn`], [`Handler`], [`BatchHandler`] |
//! | sending messages in a transaction | [`Outbox`], [`Relay`] |
//! | tests | [`TestKit`], [`MemoryBroker`] |
//! | authors of broker crates | [`broker`], [`IdSource`], [`Publisher`] |

// Messages move one way: `source` → the gate of `checkpoints` → `scheduler` → `worker` → `acks`. `run` connects
// these parts.
mod acks;
mod aliases;
pub mod broker;
mod checkpointing;
mod checkpoints;
mod commits;
mod conflicts;
mod consumer;
mod counts;
mod decision;
mod dispatch;
mod durations;
mod handler;
mod home;
mod id_guard;
mod ids;
mod job;
mod leases;
mod limits;
mod line;
mod memory_broker;
mod no_broker;
mod options;
mod outage;
mod outbox;
mod parts;
mod pause;
mod policy;
mod publisher;
mod rate;
mod receipts;
mod retention;
mod routes;
mod rows;
mod run;
mod schedule;
mod scheduler;
#[cfg(feature = "service")]
mod service;
mod shard;
mod sightings;
mod source;
mod standby;
mod start;
mod status;
mod store;
mod test_kit;
mod timers;
mod worker;

#[doc(no_inline)]
pub use broker::{Broker, Committed, DeliveryOrder, FetchLimit, Fetched};
pub use checkpointing::Checkpointing;
pub use consumer::{Consumer, Prepared, Routed};
pub use counts::{ConsumerCounts, LiveCounts};
pub use handler::{BatchHandler, Handler, HandlerFn, handler_fn};
pub use ids::{IdSource, OrderedIds};
pub use memory_broker::{BrokerEvent, MemoryBroker};
pub use no_broker::NoBroker;
pub use outbox::{Outbox, Relay};
pub use publisher::Publisher;
#[cfg(feature = "json")]
pub use routes::Json;
pub use routes::{Next, Payload, Route, RouteFn, Routes, StepFn, WrapperFn};
pub use schedule::{Missed, Schedule};
#[cfg(feature = "service")]
pub use service::{Probes, Service, Stop};
pub use status::{LiveStatus, Status};
pub use test_kit::{Delivered, TestKit};
