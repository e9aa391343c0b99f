//! [`Inbox`], the type that applications use, with its two ways to handle a message: `try_claim` and `process`.
//!
//! Every other feature lives in a higher-level module, and adds its methods in its own `impl Inbox` block.

// Rustdoc lists the methods of `Inbox` in the order in which these modules are declared. The blank lines keep rustfmt
// from sorting them.
mod try_claim;

pub(crate) mod process;

mod create;

// These modules add no methods to `Inbox`, so their order does not matter.
pub(crate) mod deadline;
pub(crate) mod erase;
pub(crate) mod registry;
mod retry;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

pub use self::process::batch::{BatchOptions, BatchResult, FailedAt};
pub use self::process::handler_error::boxed;
use self::registry::Registry;
use self::registry::wakeups::Wakeups;
pub use self::retry::RetryPolicy;
use crate::message::ConsumerGroup;
use crate::telemetry::counts::Counters;

/// Claims and processes the messages of one consumer group, and keeps their records in a store.
///
/// Create one inbox per group, and clone it into your tasks. Clones share the store and the claim counts. Most
/// applications need only a few methods:
///
/// | to | call |
/// | --- | --- |
/// | create the inbox and its tables | [`new`](Self::new), [`setup`](Self::setup) |
/// | claim a message in your own transaction | [`try_claim`](Self::try_claim) |
/// | process a message in a transaction that the inbox manages | [`process`](Self::process) |
/// | delete old records | [`purge_every`](Self::purge_every) |
///
/// With SQLite, `try_claim` accepts sqlx transactions if you enable the `sqlite-sqlx` feature. rusqlite is synchronous,
/// so use `SqliteTable` to claim messages in a rusqlite transaction.
pub struct Inbox<S> {
    pub(crate) store: Arc<S>,
    pub(crate) group: ConsumerGroup,
    pub(crate) retry: RetryPolicy,
    pub(crate) time_limit: Duration,
    pub(crate) counters: Arc<Counters>,
    /// Tells the consumers in this process about enqueued messages.
    pub(crate) wakeups: Arc<Wakeups>,
    /// Tracks the running consumers and the background tasks that update metrics. Shared with this inbox's clones and
    /// with inboxes created by `for_group`.
    pub(crate) registry: Arc<Registry>,
}

impl<S> Inbox<S> {
    fn with_shared_store<T>(&self, store: Arc<T>) -> Inbox<T> {
        Inbox {
            store,
            group: self.group.clone(),
            retry: self.retry,
            time_limit: self.time_limit,
            counters: Arc::clone(&self.counters),
            wakeups: Arc::clone(&self.wakeups),
            registry: Arc::clone(&self.registry),
        }
    }
}

impl<S> Clone for Inbox<S> {
    fn clone(&self) -> Self {
        self.with_shared_store(Arc::clone(&self.store))
    }
}

impl<S> fmt::Debug for Inbox<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inbox")
            .field("store", &std::any::type_name::<S>())
            .field("group", &self.group)
            .field("retry", &self.retry)
            .field("time_limit", &self.time_limit)
            .finish_non_exhaustive()
    }
}
