//! Wakes the consumers of other processes when a message is committed. A wake-up is only a hint, because they also poll.
//!
//! `NOTIFY` takes a global lock at commit, so it stays out of the application's transaction. Instead, the [`Announcer`]
//! waits for the end of that transaction on a spare connection, and notifies from there.

mod announce;
mod listen;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::{BoxError, ConsumerGroup, Result};

use self::announce::Announcer;
pub(crate) use self::announce::HOLD_LOCK;
use self::listen::Listeners;
use super::PendingTable;
use crate::connection::{AnyPool, Registry, Spares};
use crate::driver::Pool;
use crate::error;
use crate::schema::Names;
use crate::transaction::Identity;

/// The channel of all notifications. Their payload is a [`Topic`].
const CHANNEL: &str = "inbox_wakeups";

/// By the address of the spares, which each of these holds.
static BY_POOL: Registry<usize, Wakeups> = Registry::new();

/// What all stores on a pool share to send and receive wake-ups.
pub(super) struct Wakeups {
    spares: Arc<Spares>,
    announcer: Announcer,
    listeners: Listeners,
}

impl Wakeups {
    pub(super) fn of(spares: &Arc<Spares>) -> Arc<Self> {
        let new = Self {
            spares: Arc::clone(spares),
            announcer: Announcer::default(),
            listeners: Listeners::default(),
        };
        BY_POOL.get_or_insert(Arc::as_ptr(spares).addr(), Arc::new(new))
    }
}

impl<P: Pool> PendingTable<'_, P> {
    pub(crate) const fn has_wakeups(&self) -> bool {
        self.state.wakeups.is_some()
    }

    /// Wakes the group's consumers when the transaction has ended. It must have evaluated [`HOLD_LOCK`], and the store's
    /// statements must be the qualified ones.
    pub(crate) fn announce(&self, identity: Option<Identity>, group: &ConsumerGroup) {
        // The consumers of this process do not wait for the notification.
        self.state.groups.note_notification(group);
        if let Some((identity, wakeups)) = identity.zip(self.state.wakeups.as_ref()) {
            let topic = Topic::of(&self.sql.names, group);
            Announcer::watch(wakeups, identity.transaction, topic);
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
        wakeups.listeners.listen(&wakeups.spares, topic, &wake).await
    }
}

/// A hash of a table and a group. Every role can listen, and must not learn the names. A collision only costs a poll.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Topic(u64);

impl Topic {
    /// FNV-1a, which is the same in every build. Skips quotes, because the server writes only those that are needed.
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

/// Gives a call to the driver a time limit, because a connection can be lost without a sign.
async fn with_timeout<T>(pool: &dyn AnyPool, call: impl Future<Output = Result<T, BoxError>>) -> Result<T> {
    match tokio::time::timeout(Duration::from_secs(10), call).await {
        Ok(result) => result.map_err(|error| pool.begin_error(error)),
        Err(_) => Err(error::timed_out()),
    }
}
