//! Lease renewal.
//!
//! A handler's transaction deletes ("settles") the message's row before the handler runs, which keeps the row locked. A
//! renewal cannot update that row, so it is stored under a separate key.
//!
//! As a result, [`Index::Running`] keeps listing a renewed message under its original expiry. To see whether the lease
//! has really expired, a dequeue also looks for the message's id in [`Index::Renewed`].
//!
//! That index does not say which lease was renewed, so an old renewal would seem to extend the message's next lease
//! too. Any operation that marks a message as running therefore deletes the old renewal. A race can still leave one
//! behind. At worst, a message whose consumer crashed is then not retried until the old renewal expires.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, SystemTime};

use inbox_core::PendingState::{Leased, Running};
use inbox_core::{ConsumerGroup, MessageId, PendingMessage, Result};

use crate::format::{Index, Keys, PLACEHOLDER, Part, Renewal, Row, id_in, ids_in};
use crate::rows::{is_due, row_in, time_after};
use crate::tx::{UnitOfWork, for_each_chunked};
use crate::{KeyValue, KeyValueInbox};

/// How long we wait to begin a transaction for renewing leases whose handlers have their own transactions open. After
/// this timeout, we assume that the database allows only one writer, and that a handler holds the write lock.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(1);

/// How many more renewals a dequeue expects than it has found expired leases. If there are still more, it needs another
/// scan. If there are fewer, the scan fills up with entries of named lanes, which it does not need.
const SPARE_RENEWALS: usize = 256;

/// In-process lease state, keyed by fencing token. It lets us renew leases while a handler's transaction holds the only
/// write lock of a single-writer database.
#[derive(Default)]
pub(crate) struct Renewals {
    /// The leases renewed in memory, by fencing token. Only used for embedded databases.
    ends: Mutex<HashMap<i64, InMemoryRenewal>>,
    /// The leases (message id and fencing token) whose pending rows were deleted by a transaction of this process. The
    /// weak reference is live for as long as that transaction is open.
    settled: Mutex<HashMap<(MessageId, i64), Weak<()>>>,
}

struct InMemoryRenewal {
    until: SystemTime,
    /// The key under which the message is listed in [`Index::Running`], if it is running.
    entry: Option<Vec<u8>>,
}

/// A snapshot of the unexpired lease renewals, both stored and in memory.
pub(crate) struct ActiveRenewals {
    pub(crate) stored: HashSet<MessageId>,
    in_memory: HashSet<Vec<u8>>,
}

impl ActiveRenewals {
    /// Returns whether the lease behind `entry`, a key in [`Index::Running`], has an unexpired renewal.
    pub(crate) fn covers(&self, entry: &[u8]) -> bool {
        self.in_memory.contains(entry) || id_in(entry).is_ok_and(|id| self.stored.contains(&id))
    }
}

impl Renewals {
    fn lock(&self) -> MutexGuard<'_, HashMap<i64, InMemoryRenewal>> {
        self.ends.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn note_settled(&self, leases: impl Iterator<Item = (MessageId, i64)>, transaction: &Arc<()>) {
        let mut settled = self.settled.lock().unwrap_or_else(PoisonError::into_inner);
        settled.retain(|_, open| open.strong_count() > 0);
        settled.extend(leases.map(|lease| (lease, Arc::downgrade(transaction))));
    }

    fn is_settled(&self, lease: (MessageId, i64)) -> bool {
        let settled = self.settled.lock().unwrap_or_else(PoisonError::into_inner);
        settled.get(&lease).is_some_and(|open| open.strong_count() > 0)
    }
}

impl<K: KeyValue> KeyValueInbox<K> {
    /// Returns the message's [`available_at`](PendingMessage::available_at), extended by any stored or in-memory
    /// renewal of its current lease.
    pub(crate) fn effective_available_at(
        &self,
        pending: &PendingMessage,
        stored: Option<Renewal>,
    ) -> Option<SystemTime> {
        if !matches!(pending.state, Running | Leased) {
            return pending.available_at;
        }
        let token = pending.message.token;
        let stored = stored.filter(|stored| stored.token == token).map(|stored| stored.until);
        pending
            .available_at
            .max(stored)
            .max(self.renewals().lock().get(&token).map(|end| end.until))
    }

    /// Returns the renewals that expire at or after `time`, of which the caller expects about `expected`.
    ///
    /// Also returns whether a named lane's due index has an entry. The same scan reads on into those indexes.
    pub(crate) async fn renewals_and_lanes(
        &self,
        keys: Keys<'_>,
        time: SystemTime,
        expected: usize,
    ) -> Result<(ActiveRenewals, bool)> {
        let (lanes, mut size) = (keys.named_lanes(), expected + SPARE_RENEWALS);
        let mut pages = self.pages(keys.since(Index::Renewed, time).start..lanes.end, size);
        let (mut stored, mut has_named_lanes) = (HashSet::new(), false);
        while !has_named_lanes {
            let Some(page) = pages.next().await? else { break };
            let count = page.partition_point(|(key, _)| *key < lanes.start);
            stored.extend(ids_in::<Vec<_>>(&page[..count])?);
            (has_named_lanes, size) = (count < page.len(), size.saturating_mul(4));
            pages.resize(size);
        }
        let ends = self.renewals().lock();
        let active = ends.values().filter(|end| time <= end.until);
        let in_memory = active.filter_map(|end| end.entry.clone()).collect();
        Ok((ActiveRenewals { stored, in_memory }, has_named_lanes))
    }

    /// Renews leases, given as pairs of id and fencing token. Returns for each lease whether it is still valid.
    pub(crate) async fn renew_all(
        &self,
        group: &ConsumerGroup,
        leases: &[(MessageId, i64)],
        duration: Duration,
    ) -> Result<Vec<bool>> {
        let mut results = vec![None; leases.len()];
        if self.database().is_embedded() {
            for (result, &lease) in results.iter_mut().zip(leases) {
                *result = self.renew_in_memory(Keys(group), lease, duration).await?;
            }
        }
        if let Some(results) = results.iter().copied().collect() {
            return Ok(results);
        }
        let mut unresolved = results.iter().zip(leases).filter(|(result, _)| result.is_none());
        // A handler's transaction deletes ("settles") the message's row and stays open while the handler runs. In a
        // single-writer database, we cannot begin a transaction to renew the lease during that time. But nobody can
        // begin one to take over the lease either, so we report the lease as valid.
        if unresolved.all(|(_, lease)| self.renewals().is_settled(*lease)) && !self.can_begin().await {
            return Ok(results.iter().map(|result| result.unwrap_or(true)).collect());
        }
        let leases: Vec<_> = leases.iter().copied().zip(results).collect();
        for_each_chunked!(self, group, leases, |work, &(lease, result)| match result {
            Some(result) => result,
            None => work.renew(lease, duration).await?,
        })
    }

    async fn can_begin(&self) -> bool {
        matches!(
            tokio::time::timeout(BEGIN_TIMEOUT, self.database().begin()).await,
            Ok(Ok(_))
        )
    }

    /// Renews a lease in memory and returns whether it is valid. Returns `None` if the lease had already expired: a
    /// dequeue may be taking it over, so the caller must renew it in a transaction.
    async fn renew_in_memory(
        &self,
        keys: Keys<'_>,
        (id, token): (MessageId, i64),
        duration: Duration,
    ) -> Result<Option<bool>> {
        let Some((row, held)) = self.peek_lease(keys, id, token).await? else {
            return Ok(Some(false));
        };
        let now = self.clock(None).await?.now;
        {
            let mut renewals = self.renewals().lock();
            renewals.retain(|_, end| now < end.until);
            let (until, entry) = (time_after(now, duration)?, row.key_in(keys, Index::Running));
            renewals.insert(token, InMemoryRenewal { until, entry });
        }
        // If the old lease expired before we stored the renewal, a dequeue may already be taking over the message. Read
        // the clock again to rule that out. If the old lease is still valid now, a dequeue can only find it expired
        // later. That dequeue reads the renewals after the clock, so it will see ours.
        Ok((!is_due(&held, self.clock(None).await?.now)).then_some(true))
    }

    /// Reads a message without locking it, if it is leased with `token`. Returns both the stored row and the message
    /// with renewals applied to its lease expiry.
    async fn peek_lease(&self, keys: Keys<'_>, id: MessageId, token: i64) -> Result<Option<(Row, PendingMessage)>> {
        let parts = self.peek_parts(keys, id, Part::Renewal).await?;
        let row = row_in(keys, id, &parts)?.filter(|row| row.is_held_with(token));
        Ok(row.zip(self.pending_in(keys, id, &parts)?))
    }
}

impl<K: KeyValue> UnitOfWork<'_, K> {
    async fn renew(&mut self, (id, token): (MessageId, i64), duration: Duration) -> Result<bool> {
        // Another consumer may be taking over this lease because it has expired. That consumer locks and writes the
        // same renewal key, so one of us goes first. If the other consumer is first, we see its new fencing token and
        // give up. If we are first, it sees our renewal and leaves the message alone.
        let old = self.lock_renewal(id).await?;
        if self.store.peek_lease(self.keys, id, token).await?.is_none() {
            return Ok(false);
        }
        let until = time_after(self.now, duration)?;
        self.put_renewal(id, old, Some(Renewal { token, until }));
        Ok(true)
    }

    /// Deletes an unexpired renewal that is left over from the message's previous lease. Dequeues look up renewals by
    /// message id only, so they would think that the old renewal extends the new lease.
    pub(crate) async fn delete_renewal(&mut self, id: MessageId) -> Result<()> {
        let old = self.lock_renewal(id).await?;
        if old.is_some_and(|old| self.now < old.until) {
            self.put_renewal(id, old, None);
        }
        Ok(())
    }

    /// Writes or deletes a renewal and its index entry. The caller must have locked the renewal.
    fn put_renewal(&mut self, id: MessageId, old: Option<Renewal>, new: Option<Renewal>) {
        if let Some(old) = old {
            self.write(self.keys.entry(Index::Renewed, old.until, id), None);
        }
        if let Some(new) = new {
            self.write(self.keys.entry(Index::Renewed, new.until, id), Some(PLACEHOLDER.into()));
        }
        self.write(self.keys.part(id, Part::Renewal), new.map(Renewal::value));
    }

    pub(crate) async fn lock_renewal(&mut self, id: MessageId) -> Result<Option<Renewal>> {
        let value = self.lock(self.keys.part(id, Part::Renewal)).await?;
        value.as_deref().map(Renewal::read).transpose()
    }

    /// Returns whether a message's `available_at` has passed. The caller must have locked the row.
    ///
    /// For a message with a lease, that time is the lease expiry, including renewals. If we report a lease as expired,
    /// nobody can renew it until this transaction ends.
    pub(crate) async fn has_expired(&mut self, row: &Row) -> Result<bool> {
        if !row.is_held() || !is_due(&row.pending, self.now) {
            return Ok(is_due(&row.pending, self.now));
        }
        let renewal = self.lock_renewal(row.id()).await?;
        let has_expired = self.store.effective_available_at(&row.pending, renewal) <= Some(self.now);
        if let Some(until) = row.pending.available_at.filter(|_| has_expired) {
            // The lease's holder may be renewing it right now. Write the renewal key, so that the two transactions
            // conflict. We store a value even if there was none, because some databases detect conflicts by comparing
            // key versions at commit, and deleting an absent key would not change its version.
            let token = row.token();
            self.put_renewal(row.id(), None, renewal.or(Some(Renewal { token, until })));
        }
        Ok(has_expired)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ended_transactions_are_forgotten() -> Result<()> {
        let (renewals, id) = (Renewals::default(), MessageId::new("order-17")?);
        for token in 0..3 {
            renewals.note_settled([(id, token)].into_iter(), &Arc::default());
        }
        assert_eq!(renewals.settled.into_inner().ok().map(|settled| settled.len()), Some(1));
        Ok(())
    }
}
