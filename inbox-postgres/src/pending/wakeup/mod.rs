//! Uses `LISTEN/NOTIFY` to wake consumers in other processes when a message is committed. Notifications only reduce
//! latency, because consumers also poll.
//!
//! `NOTIFY` takes a global lock at commit, so we keep it out of the application's transaction. Instead, the
//! [`Announcer`] waits on a dedicated connection for that transaction to end, and sends `NOTIFY` from there.

mod announce;
mod listen;
mod offers;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::store::internal::OfferSlot;
use inbox_core::{BoxError, ConsumerGroup, Result};

use self::announce::Announcer;
pub(crate) use self::announce::HOLD_LOCK;
use self::listen::Listeners;
use self::offers::LocalConsumers;
pub(super) use self::offers::Messages;
use super::PendingTable;
use crate::connection::{AnyPool, Registry, Spares};
use crate::driver::Pool;
use crate::error;
use crate::schema::Names;
use crate::transaction::Identity;

/// The channel for all notifications. The payload is a [`Topic`].
const CHANNEL: &str = "inbox_wakeups";

/// Each pool's notification state. The key is the memory address of the pool's [`Spares`], an object that exists once
/// per pool. An entry keeps that object alive, so another pool can't get the same address.
static BY_POOL: Registry<usize, Wakeups> = Registry::new();

/// The state for sending and receiving notifications, shared by all stores on a pool.
pub(super) struct Wakeups {
    spares: Arc<Spares>,
    announcer: Announcer,
    listeners: Listeners,
    consumers: LocalConsumers,
}

impl Wakeups {
    pub(super) fn of(spares: &Arc<Spares>) -> Arc<Self> {
        let new = Self {
            spares: Arc::clone(spares),
            announcer: Announcer::default(),
            listeners: Listeners::default(),
            consumers: LocalConsumers::default(),
        };
        BY_POOL.get_or_insert(Arc::as_ptr(spares).addr(), Arc::new(new))
    }
}

impl<P: Pool> PendingTable<'_, P> {
    pub(crate) const fn has_wakeups(&self) -> bool {
        self.state.wakeups.is_some()
    }

    /// Notifies the group's consumers once the transaction in `identity` has ended. Requirements:
    ///
    /// - The transaction has run [`HOLD_LOCK`]. That takes an advisory lock, whose release tells us that the
    ///   transaction has ended.
    /// - `self` has schema-qualified table names, because listeners expect a hash of the qualified name.
    pub(super) fn announce(&self, identity: Option<Identity>, group: &ConsumerGroup, messages: Messages) {
        // Consumers in this process are woken directly, before any `NOTIFY` arrives. Note now that the group has a new
        // message, so that their next dequeue knows to expect one.
        self.state.groups.note_notification(group);
        if let Some((identity, wakeups)) = identity.zip(self.state.wakeups.as_ref()) {
            let topic = Topic::of(&self.sql.names, group);
            Announcer::watch(wakeups, identity.transaction, topic, messages);
        }
    }

    pub(crate) async fn listen_for(&self, group: &ConsumerGroup, wake: &(dyn Fn() + Send + Sync)) -> Result<()> {
        let Some(wakeups) = &self.state.wakeups else {
            return Ok(());
        };
        let topic = Topic::of(&self.statements_of_pool().await?.names, group);
        let wake = || {
            self.state.groups.note_notification(group);
            wake();
        };
        let _registration = OfferSlot::current().map(|slot| {
            let group_state = self.state.groups.of(group);
            wakeups.consumers.register(topic, move |offer| {
                group_state.backlog.lock().note_notification();
                slot.put(offer);
            })
        });
        wakeups.listeners.listen(&wakeups.spares, topic, &wake).await
    }
}

/// A notification payload: a hash of the pending table's name and the group. We hash them because any role can
/// `LISTEN`, and must not learn the names. A collision only causes an extra poll.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Topic(u64);

impl Topic {
    /// Hashes with FNV-1a, which is stable across builds. Quotes in the table name are ignored, so that
    /// `"inbox_pending"` and `inbox_pending` hash alike. We always quote names, but the server only does so where
    /// necessary.
    fn of(qualified: &Names, group: &ConsumerGroup) -> Self {
        let table = qualified.pending.bytes().filter(|&byte| byte != b'"');
        let bytes = table.chain([0]).chain(group.as_str().bytes());
        Self(bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
        }))
    }
}

impl fmt::Display for Topic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Runs a driver call with a timeout, because a connection can be lost silently.
async fn with_timeout<T>(pool: &dyn AnyPool, call: impl Future<Output = Result<T, BoxError>>) -> Result<T> {
    match tokio::time::timeout(Duration::from_secs(10), call).await {
        Ok(result) => result.map_err(|error| pool.begin_error(error)),
        Err(_) => Err(error::timed_out()),
    }
}
