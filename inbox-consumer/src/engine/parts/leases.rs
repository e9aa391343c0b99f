//! [`Leases`]: renews the leases on the messages that the consumer has dequeued from one store.

use std::collections::hash_map::Entry;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use foldhash::HashMap;
use inbox_core::{Lease, MessageId, Result, Transactions, Update, for_consumers};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::engine::store::{AnyInbox, MAX_UPDATES};

pub(crate) struct Leases {
    inbox: AnyInbox,
    duration: Duration,
    held: Mutex<HashMap<MessageId, HeldLease>>,
    /// Wakes the tasks that are waiting in [`Leases::lost`].
    changed: Notify,
    /// Wakes the tasks that are waiting in [`Leases::renewed`].
    renewed: Notify,
}

struct HeldLease {
    lease: Lease,
    expires_at: Instant,
    is_spent: bool,
    /// Replaces the plain release, if there is more to write when the message goes back to the store unstarted.
    release: Option<Box<Update>>,
}

impl HeldLease {
    fn release(&self) -> Update {
        (self.release.as_deref()).map_or_else(|| Update::release(self.lease), Update::clone)
    }
}

impl Leases {
    pub(crate) fn new(inbox: AnyInbox, duration: Duration) -> Self {
        Self {
            inbox,
            duration,
            held: Mutex::default(),
            changed: Notify::new(),
            renewed: Notify::new(),
        }
    }

    /// Starts renewing `leases`, replacing any earlier leases on the same messages.
    pub(crate) fn hold(&self, leases: impl Iterator<Item = Lease>) {
        let (expires_at, mut held) = (Instant::now() + self.duration, self.held.lock());
        for lease in leases {
            let new = HeldLease {
                lease,
                expires_at,
                is_spent: false,
                release: None,
            };
            if held.insert(lease.id, new).is_some() {
                self.changed.notify_waiters();
            }
        }
    }

    /// Sets what to write if a message goes back to the store unstarted, also at shutdown.
    pub(crate) fn set_release(&self, release: Update) {
        if let Some(held) = self.held.lock().get_mut(&release.id) {
            held.release = Some(Box::new(release));
        }
    }

    /// Returns the update that gives a message back to the store unstarted.
    pub(crate) fn release_of(&self, lease: Lease) -> Update {
        let held = self.held.lock();
        let held = held.get(&lease.id).filter(|held| held.lease.token == lease.token);
        held.map_or_else(|| Update::release(lease), HeldLease::release)
    }

    /// Keeps shutdown from releasing this lease. Call this before starting application code that must run at most once.
    ///
    /// Releasing a lease undoes the record of the start, so that code could run again. We let the lease
    /// expire instead.
    pub(crate) fn mark_spent(&self, lease: Lease) {
        if let Some(held) = self.held.lock().get_mut(&lease.id) {
            held.is_spent = true;
        }
    }

    /// Stops renewing a lease.
    pub(crate) fn forget(&self, lease: Lease) {
        match self.held.lock().entry(lease.id) {
            Entry::Occupied(held) if held.get().lease.token == lease.token => drop(held.remove()),
            _ => {}
        }
    }

    /// Returns when a lease expires, or `None` if it is already lost and another consumer may have the message.
    pub(crate) fn expires_at(&self, lease: Lease, now: Instant) -> Option<Instant> {
        let held = self.held.lock();
        let held = held.get(&lease.id)?;
        (held.lease.token == lease.token && now < held.expires_at).then_some(held.expires_at)
    }

    /// Waits until the lease is lost, after which another consumer may have the message.
    pub(crate) async fn lost(&self, lease: Lease) {
        loop {
            let changed = self.changed.notified();
            let Some(expires_at) = self.expires_at(lease, Instant::now()) else {
                return;
            };
            let _ = timeout_at(expires_at, changed).await;
        }
    }

    /// Waits until the next periodic renewal has succeeded.
    pub(crate) async fn renewed(&self) {
        self.renewed.notified().await;
    }

    pub(crate) fn renewal_interval(&self) -> Duration {
        (self.duration / 3).max(Duration::from_millis(1))
    }

    /// Renews the leases until `stop`, and then releases them.
    pub(crate) async fn renew_loop(self: Arc<Self>, stop: CancellationToken) {
        stop.run_until_cancelled(async {
            loop {
                sleep(self.renewal_interval()).await;
                match timeout(self.duration, self.renew()).await {
                    Ok(Ok(())) => self.renewed.notify_waiters(),
                    Ok(Err(error)) => tracing::debug!(%error, "cannot renew leases; trying again"),
                    Err(_) => {}
                }
            }
        })
        .await;
        let releases: Vec<Update> = mem::take(&mut *self.held.lock())
            .values()
            .filter(|held| !held.is_spent)
            .map(HeldLease::release)
            .collect();
        for releases in releases.chunks(MAX_UPDATES) {
            if let Err(error) = for_consumers::update(&self.inbox, releases).await {
                tracing::debug!(%error, "cannot release leases; they will expire");
            }
        }
    }

    /// Renews all leases if any has expired, as happens after an outage. Call this before each dequeue.
    ///
    /// The store hands out a message again once its lease has expired. Without the renewal, we would dequeue messages
    /// that we still hold, and take them for interrupted ones.
    pub(crate) async fn renew_if_expired(&self) -> Result<()> {
        let now = Instant::now();
        let has_expired = self.held.lock().values().any(|held| held.expires_at <= now);
        if has_expired { self.renew().await } else { Ok(()) }
    }

    async fn renew(&self) -> Result<()> {
        let mut leases: Vec<Lease> = self.held.lock().values().map(|held| held.lease).collect();
        // Sort by id, to match the order in which stores lock these rows.
        leases.sort_unstable_by_key(|lease| lease.id);
        let Some(store) = self.inbox.store().pending().filter(|_| !leases.is_empty()) else {
            return Ok(());
        };
        let requested_at = Instant::now();
        let valid = store.renew_batch(self.inbox.group(), &leases, self.duration).await?;
        for (lease, is_valid) in leases.into_iter().zip(valid) {
            if !is_valid {
                self.forget(lease);
            } else if let Some(held) = self.held.lock().get_mut(&lease.id).filter(|held| held.lease == lease) {
                held.expires_at = requested_at + self.duration;
            }
        }
        self.changed.notify_waiters();
        Ok(())
    }
}
