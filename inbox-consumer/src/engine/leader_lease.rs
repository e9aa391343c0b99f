//! [`LeaderLease`]: gives one process an exclusive role, such as firing the timers.

use std::convert::Infallible;
use std::time::{Duration, SystemTime};

use inbox_core::store::internal::lease_of;
use inbox_core::{Acquired, ConsumerGroup, Key, MessageId, Pending, Result, Transactions, Update, for_consumers};
use tokio::time::{Instant, sleep};

use crate::engine::store::{AnyInbox, AnyTx, begin_own, with_store_timeout};

/// A store may round a lease's duration up by this much.
const LEASE_ROUNDING: Duration = Duration::from_secs(1);

/// One process's part in the competition for a role.
///
/// If the store's clock jumps back an hour, a crashed leader's lease lasts an hour longer, and nobody can take over. We
/// detect this when a lease has more than `max_duration` left. If its holder then does not renew it for `max_duration`
/// by our own clock, we release it.
pub(crate) struct LeaderLease<'a> {
    inbox: &'a AnyInbox,
    store: &'a dyn Pending<Tx = AnyTx>,
    key: Key,
    /// How long the role can stay vacant after the leader crashes.
    duration: Duration,
    /// The longest lease that any process requests for this role.
    max_duration: Duration,
    /// The fencing token, and when we last requested the lease.
    held: Option<(i64, Instant)>,
    overlong: Option<OverlongLease>,
}

/// Another process's lease that has more time left than any process requests, which suggests that the store's clock has
/// jumped back. We watch `end`: if it changes, the holder has renewed the lease and is alive.
struct OverlongLease {
    token: i64,
    end: Option<SystemTime>,
    first_seen: Instant,
}

impl<'a> LeaderLease<'a> {
    /// Returns `None` if the store has no leases. Processes of all versions must derive the same `role`.
    pub(crate) fn new(
        inbox: &'a AnyInbox,
        role: MessageId,
        duration: Duration,
        max_duration: Duration,
    ) -> Option<Self> {
        Some(Self {
            inbox,
            store: inbox.store().pending()?,
            key: Key::new(ConsumerGroup::internal(), role),
            duration,
            max_duration,
            held: None,
            overlong: None,
        })
    }

    /// Returns whether this process was the leader at its last successful request.
    pub(crate) const fn is_held(&self) -> bool {
        self.held.is_some()
    }

    pub(crate) fn renewal_interval(&self) -> Duration {
        self.duration / 3
    }

    /// Acquires or renews the lease, and returns whether this process is the leader. Sends no request within the
    /// [renewal interval](Self::renewal_interval), because most of the lease remains. Cancel safe.
    pub(crate) async fn acquire_or_renew(&mut self) -> Result<bool> {
        let (inbox, requested_at) = (self.inbox, Instant::now());
        let token = match self.held {
            Some((_, renewed)) if requested_at < renewed + self.renewal_interval() => return Ok(true),
            Some((token, _)) => {
                let leases = [lease_of(&self.key, token)];
                let renewal = self.store.renew_batch(self.key.group(), &leases, self.duration);
                (with_store_timeout(inbox, renewal).await? == [true]).then_some(token)
            }
            None => with_store_timeout(inbox, self.acquire()).await?,
        };
        self.held = token.map(|token| (token, requested_at));
        Ok(token.is_some())
    }

    /// Keeps renewing a held lease, so that it does not expire during a slow transaction.
    pub(crate) async fn renew_loop(&mut self) -> Infallible {
        loop {
            sleep(self.renewal_interval() / 2).await;
            if self.is_held() {
                let _ = self.acquire_or_renew().await;
            }
        }
    }

    /// Releases the lease, so that another process can take over.
    pub(crate) async fn resign(&mut self) {
        let Some((token, _)) = self.held.take() else { return };
        if let Err(error) = with_store_timeout(self.inbox, end_lease(self.inbox, self.store, &self.key, token)).await {
            tracing::debug!(%error, "cannot end the leader's lease; it will expire");
        }
    }

    async fn acquire(&mut self) -> Result<Option<i64>> {
        match self.store.acquire(&self.key, self.duration).await? {
            Acquired::Leased(lease) => return Ok(Some(lease.token)),
            Acquired::InFlight(other) if other.retry_after > Some(self.max_duration + LEASE_ROUNDING) => {
                self.release_if_abandoned().await?;
            }
            Acquired::InFlight(_) | Acquired::Duplicate(_) => {}
        }
        Ok(None)
    }

    async fn release_if_abandoned(&mut self) -> Result<()> {
        let Some(held) = self.store.find_pending(&self.key).await? else {
            return Ok(());
        };
        let token = held.message.token;
        let end = held.available_at;
        self.overlong.take_if(|seen| seen.token != token || seen.end != end);
        let first_seen = Instant::now();
        let overlong = self.overlong.get_or_insert(OverlongLease { token, end, first_seen });
        if overlong.first_seen.elapsed() > self.max_duration {
            let release = [Update::release(held.message.lease())];
            self.store.update_batch(self.key.group(), &release).await?;
        }
        Ok(())
    }
}

/// Ends an internal lease by deleting its row. Does not mark `key` as processed.
pub(crate) async fn end_lease(inbox: &AnyInbox, store: &dyn Pending<Tx = AnyTx>, key: &Key, token: i64) -> Result<()> {
    let mut tx = begin_own(inbox).await?;
    let leases = [lease_of(key, token)];
    with_store_timeout(inbox, store.settle_batch(&mut tx, key.group(), &leases)).await?;
    for_consumers::commit(inbox, tx).await
}
