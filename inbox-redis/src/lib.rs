//! The [inbox pattern](inbox_core) (idempotent consumer) on **Redis**, with the [`redis`] crate.
//!
//! ```no_run
//! # async fn f() -> Result<(), inbox_core::BoxError> {
//! use inbox_core::{BoxError, Inbox, MessageId};
//! use inbox_redis::RedisInbox;
//!
//! let inbox = Inbox::new(RedisInbox::connect("redis://localhost/").await?, "billing")?;
//!
//! let id = MessageId::new("order-17")?;
//! let outcome = inbox.process(id, async |tx| {
//!     tx.pipe().rpush("invoices", "order-17").incr("revenue", 250);
//!     Ok::<_, BoxError>(())
//! }).await?;
//! if outcome.may_acknowledge() { /* acknowledge the message */ }
//! # Ok(()) }
//! ```
//!
//! # How it works
//!
//! To claim a message, the store watches and reads the key of the message's record (left). The commit writes the record
//! together with your handler's changes (right):
//!
//! ```text
//! WATCH inbox:ID:billing             MULTI
//! MGET inbox:ID:billing              RPUSH invoices order-17
//! TIME                               INCRBY revenue 250
//!                                    SET inbox:ID:billing 2026-12-01T04:00:00.123456Z NX
//!                                    EXEC
//! ```
//!
//! If the record exists, the message is a duplicate. If another consumer writes the record after the lookup, `EXEC`
//! does nothing, and the commit fails with [`ErrorKind::Conflict`](inbox_core::ErrorKind::Conflict). The next attempt
//! finds the record. Two consumers can therefore run the handler for the same message at the same time, but only one of
//! them commits.
//!
//! Records stay until you set a retention period, which becomes their TTL. Set it [in the builder](Builder::retention),
//! on a consumer or relay, or with [`purge_every`](inbox_core::Inbox::purge_every).
//!
//! # Pending messages
//!
//! [Pending messages](inbox_core::Pending) are retries, dead letters and leases. You can inspect them with `redis-cli`:
//!
//! ```text
//! ZRANGE inbox:dead:billing 0 -1                  the ids of dead letters, oldest first
//! ZRANGE inbox:waiting:billing 0 -1 WITHSCORES    the ids of waiting messages, and when they are due
//! HGETALL inbox:pending:ID:billing                a message, with its last error
//! ```
//!
//! All times are in microseconds since 1970. To change messages, use
//! [`retry_checked`](inbox_core::Inbox::retry_checked) and [`Inbox::discard`](inbox_core::Inbox::discard).
//!
//! # Sentinel and Redis Cluster
//!
//! [`Builder::connect`] accepts a Sentinel or Redis Cluster [URL](Servers). The store then follows failovers and
//! hash slot migrations. [`Shards`] spread the records over the primaries of a cluster.
//!
//! # Limits
//!
//! - **A failover can lose the most recent commits**, unless they [wait for the replicas](Builder::wait_for). You may
//!   have acknowledged their messages already. [Checkpoints](inbox_core::Checkpoint) can recover those messages from a
//!   log-based broker, but not from a queue.
//! - The server needs `appendonly yes` and `appendfsync always`, and must not evict the inbox's keys. Other settings,
//!   including Redis's defaults, [make connecting fail](Builder::accept_risk).
//! - Redis does not roll back. See [`RedisTx`].
//! - A transaction can claim at most 1,000 messages. `process_batch` splits larger batches automatically.
//! - On Redis Cluster, all keys of a transaction must map to the same hash slot. Use [`Builder::prefix`] to set a hash
//!   tag, and [`RedisTx::tagged`] for your own keys.
//!
//! # Requirements
//!
//! Redis 7.0 or later, or Valkey (tested with Redis 7.0 and Valkey 9.1), and a tokio runtime.

mod builder;
mod checkpoints;
mod claim;
mod connection;
mod error;
mod pending;
mod schema;
mod shards;
mod store;
mod transaction;
mod upkeep;

pub use builder::Builder;
pub use connection::{IntoServers, Servers};
/// The database driver, re-exported so that you can use the same version as this crate.
#[doc(no_inline)]
pub use redis;
pub use shards::Shards;
pub use store::RedisInbox;
pub use transaction::{RedisTx, WaitFor};
