//! Warns about a message whose lease expired long ago, but which dequeues keep skipping because its row is locked.
//!
//! An expired lease alone is normal. A lease cannot be renewed while a handler's transaction locks the row. After a
//! crash, the message may also be waiting for a free worker, for an operator to resume the group, or for an earlier
//! message with the same ordering key. A message therefore counts as *stuck* only if all of these hold:
//!
//! - No earlier message has the same ordering key.
//! - Its lease has not been renewed for longer than handlers may run.
//! - A dequeue has just skipped it.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::meter;
use inbox_core::store::internal::idle_limit;
use inbox_core::{Lease, MessageId, Pending, PendingMessage, PendingState, Result, Transactions};
use tokio::time::{Instant, sleep, timeout};

use crate::engine::options::{GroupKind, Options};
use crate::engine::parts::{Parts, Shard};
use crate::engine::store::{AnyTx, with_store_timeout};

/// The minimum interval between checks, and therefore between warnings.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// A check may scan all pending messages, so the interval until the next is at least this multiple of its duration.
const CHECK_INTERVAL_FACTOR: u32 = 20;

/// A check reads at most this many running messages, oldest first.
const PAGE_SIZE: u32 = 1_000;

/// Periodically checks a shard for stuck messages.
pub(crate) async fn watch_loop(parts: Arc<Parts>, shard: usize) {
    let shard = &parts.shards[shard];
    let Some(store) = shard.inbox.store().pending() else {
        return;
    };
    let group = shard.inbox.group();
    let mut monitor = StuckLeaseMonitor {
        options: &parts.options,
        shard,
        store,
        first_seen: HashMap::new(),
    };
    let mut gauge = None;
    let mut interval = MIN_CHECK_INTERVAL;
    loop {
        sleep(interval).await;
        while timeout(MIN_CHECK_INTERVAL, shard.no_expired_lease.notified())
            .await
            .is_err()
        {
            gauge = None;
        }
        let started_at = Instant::now();
        match with_store_timeout(&shard.inbox, monitor.find_stuck()).await {
            Ok(Some(stuck)) => {
                gauge.get_or_insert_with(|| meter::store_outage(group));
                tracing::warn!(
                    code = "lock_blocks_takeover",
                    %group, message_id = stuck.message.original_id, ordering_key = stuck.ordering_key,
                    help = "The instance that was processing it may be frozen. Find the session that holds the lock, \
                            and end it with `pg_terminate_backend` or MySQL's `KILL`; the message then runs again. See \
                            docs/src/runbooks/store-unavailable.md for a query that lists open transactions.",
                    "a stalled message cannot be taken over, because a database session still locks its row; it is \
                     delayed, not lost"
                );
            }
            Ok(None) => gauge = None,
            Err(error) => tracing::debug!(%error, "cannot look for expired leases; trying again later"),
        }
        interval = MIN_CHECK_INTERVAL.max(started_at.elapsed() * CHECK_INTERVAL_FACTOR);
    }
}

/// A lease and its expiry time. Every renewal produces a new value.
type LeaseVersion = (Lease, Option<SystemTime>);

fn lease_version(pending: &PendingMessage) -> LeaseVersion {
    (pending.message.lease(), pending.available_at)
}

struct StuckLeaseMonitor<'p> {
    options: &'p Options,
    shard: &'p Shard,
    store: &'p dyn Pending<Tx = AnyTx>,
    /// When we first saw each lease with its current expiry. Uses our own clock, because the store's may differ.
    first_seen: HashMap<LeaseVersion, Instant>,
}

impl StuckLeaseMonitor<'_> {
    /// Returns an old stuck message, if there is any.
    async fn find_stuck(&mut self) -> Result<Option<PendingMessage>> {
        let overdue = self.find_overdue().await?;
        let mut checked_keys = HashSet::new();
        for pending in &overdue {
            let first = match &pending.ordering_key {
                Some(key) if !checked_keys.insert(key) => continue,
                Some(key) => self.queue_head(key).await?.unwrap_or(pending.message.id),
                None => pending.message.id,
            };
            if let Some(stuck) = overdue.iter().find(|pending| pending.message.id == first) {
                return Ok(Some(stuck.clone()));
            }
        }
        Ok(None)
    }

    /// Returns the messages of other consumers whose leases have not changed for too long.
    async fn find_overdue(&mut self) -> Result<Vec<PendingMessage>> {
        let group = self.shard.inbox.group();
        let mut running = self
            .store
            .list_pending(group, Some(PendingState::Running), None, PAGE_SIZE)
            .await?;
        let now = Instant::now();
        running.retain(|pending| self.shard.leases.expires_at(pending.message.lease(), now).is_none());
        let with_time = |version| (version, self.first_seen.get(&version).copied().unwrap_or(now));
        self.first_seen = running.iter().map(lease_version).map(with_time).collect();

        let unchanged = self.first_seen.values().filter(|seen| **seen < now).count();
        let permitted = self.max_unchanged_time(unchanged);
        running.retain(|pending| now - self.first_seen[&lease_version(pending)] > permitted);
        Ok(running)
    }

    /// Returns how long a healthy consumer may go without renewing a lease. `leases` is the number of unrenewed leases
    /// that we have found.
    ///
    /// A lease cannot be renewed while a transaction locks its row. In the worst case, all these messages are in one
    /// transaction, which keeps the locks until it has run the handler for each of them.
    fn max_unchanged_time(&self, leases: usize) -> Duration {
        let calls = match self.options.group {
            GroupKind::Handlers => leases.min(self.options.store_batch()),
            GroupKind::Outbox(_) => 0,
        };
        let handler_time = self
            .options
            .max_timeout()
            .saturating_mul(calls.try_into().unwrap_or(u32::MAX));
        idle_limit(self.shard.inbox.store(), handler_time).saturating_add(self.options.lease)
    }

    /// Returns the id of the first pending message with this ordering key, or `None` if the key has fewer than two.
    async fn queue_head(&self, key: &str) -> Result<Option<MessageId>> {
        let queues = self.store.queues(self.shard.inbox.group(), Some(key), 1).await?;
        Ok(queues.first().map(|queue| queue.first))
    }
}
