//! [`Leadership`]: a lease that elects one process, the *leader*, to fire a shard's timers, so that they fire in order.
//!
//! Only the order depends on this lease. A timer fires at most once even if two processes both act as leader.

use std::convert::Infallible;
use std::time::Duration;

use inbox_core::for_consumers::{self};
use inbox_core::store::internal::lease_of;
use inbox_core::{ConsumerGroup, Key, MessageId, Result};
use tokio::time::{Instant, sleep};

use super::slots::Slots;
use crate::engine::candidate::Candidate;
use crate::engine::store::{begin_own, with_store_timeout};

/// The duration of the leader lease, and so how long timers can stall after the leader crashes.
const LEASE: Duration = Duration::from_secs(6);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct Leadership<'a> {
    slots: &'a Slots<'a>,
    key: Key,
    candidate: Candidate,
    /// The fencing token, and when the lease was last renewed.
    held: Option<(i64, Instant)>,
}

impl<'a> Leadership<'a> {
    pub(super) fn new(slots: &'a Slots<'a>) -> Result<Self> {
        let id = MessageId::from_parts(["Inbox-Timers", slots.inbox.group().as_str()])?;
        let key = Key::new(ConsumerGroup::internal(), id);
        Ok(Self {
            slots,
            key,
            candidate: Candidate::new(LEASE),
            held: None,
        })
    }

    /// Acquires or renews the leader lease, and returns whether this process is the leader. A lease that was renewed
    /// within the last [`RENEWAL_INTERVAL`] is not renewed again, because most of it remains.
    pub(super) async fn acquire_or_renew(&mut self) -> Result<bool> {
        let (Slots { inbox, store, .. }, requested_at) = (self.slots, Instant::now());
        let token = match self.held {
            Some((_, renewed)) if requested_at < renewed + RENEWAL_INTERVAL => return Ok(true),
            Some((token, _)) => {
                let leases = [lease_of(&self.key, token)];
                let renewed = with_store_timeout(inbox, store.renew_batch(self.key.group(), &leases, LEASE)).await?;
                (renewed == [true]).then_some(token)
            }
            None => with_store_timeout(inbox, self.candidate.acquire(*store, &self.key, LEASE)).await?,
        };
        self.held = token.map(|token| (token, requested_at));
        Ok(token.is_some())
    }

    /// Keeps renewing the leader lease, so that it does not expire during a slow transaction.
    pub(super) async fn renew_loop(&mut self) -> Infallible {
        loop {
            sleep(RENEWAL_INTERVAL / 2).await;
            if self.held.is_some() {
                let _ = self.acquire_or_renew().await;
            }
        }
    }

    /// Releases the leader lease so that another process can take over. Errors are ignored, because the lease expires
    /// anyway.
    pub(super) async fn resign(&mut self) {
        if let Some((token, _)) = self.held.take() {
            let _ = self.slots.end_lease(&self.key, token).await;
        }
    }
}

impl Slots<'_> {
    /// Ends an internal lease, such as the leader lease, by deleting its row. Does not mark `key` as processed.
    pub(super) async fn end_lease(&self, key: &Key, token: i64) -> Result<()> {
        let mut tx = begin_own(self.inbox).await?;
        let leases = [lease_of(key, token)];
        with_store_timeout(self.inbox, self.store.settle_batch(&mut tx, key.group(), &leases)).await?;
        for_consumers::commit(self.inbox, tx).await
    }
}
