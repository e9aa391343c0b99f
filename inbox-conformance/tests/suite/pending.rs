//! The implementation of [`Pending`] for [`Store`], with one deliberate mistake.

use std::time::Duration;

use inbox_conformance::async_trait;
use inbox_core::store::Due;
use inbox_core::{
    Acquired, AfterUpdate, Checkpoints, ConsumerGroup, Key, Lease, Pending, PendingChange, PendingCounts,
    PendingMessage, PendingState, Result, Revision, Take, Taken, Transactions, Update, Upkeep,
};
use inbox_test_support::OneMessage;

use crate::store::{Mistake, Store, Tx};

impl Store {
    async fn park_one(&self, tx: &mut Tx, message: &PendingMessage, delay: Duration) -> Result<bool> {
        let mut message = message.clone();
        match self.mistake {
            Mistake::ParkCommitsAlone => {
                let mut own = self.memory.begin().await?;
                let parked = self.memory.park(&mut own, &message, delay).await?;
                self.memory.commit(own).await?;
                return Ok(parked);
            }
            Mistake::ParkIgnoresLeases => {
                if let Some(current) = self.memory.find_pending(&message.key()).await? {
                    let token = current.message.token;
                    self.memory.settle(tx.open()?, &message.key(), token).await?;
                }
            }
            Mistake::ParksAfterFailedLease => {
                // The test's clock advances only while all tasks wait, so a racing update always comes first.
                tokio::time::sleep(Duration::from_millis(20)).await;
                let current = self.memory.find_pending(&message.key()).await?;
                if let Some(failed) = current.filter(|current| !current.error.is_empty()) {
                    self.memory
                        .settle(tx.open()?, &failed.key(), failed.message.token)
                        .await?;
                }
            }
            Mistake::PayloadIsText => {
                let text = String::from_utf8_lossy(&message.message.payload).into_owned();
                message.message.payload = text.into_bytes();
            }
            Mistake::ParkDropsNotes => message.notes.clear(),
            Mistake::LanesAreCut => message.lane.truncate(64),
            Mistake::OrderIsIgnored => message.ordering_key = None,
            Mistake::KeysAreCut => message.ordering_key.iter_mut().for_each(|key| key.truncate(255)),
            _ => {}
        }
        self.memory
            .park(tx.open()?, &message, self.duration("park_batch", delay))
            .await
    }

    /// Returns the request that the store really executes.
    fn distort(&self, take: &Take) -> Take {
        let mut take = take.clone();
        take.lease = self.duration("take_batch", take.lease);
        match self.mistake {
            Mistake::TakesBackwards | Mistake::TokensAreNotCompared => return take,
            Mistake::IgnoresLimitPerKey => return take.clone().per_key(take.limit),
            Mistake::TakeDoesNotLease => take.lease = Duration::ZERO,
            Mistake::QuotasAreIgnored => take.lanes.iter_mut().for_each(|lane| lane.quota = u32::MAX),
            Mistake::LanesAreSorted => take.lanes.sort_by(|a, b| a.lane.cmp(&b.lane)),
            _ => {}
        }
        // The laws must accept a store that returns one message per key and ignores the byte limit.
        take.per_key(1).bytes(usize::MAX)
    }

    async fn settle_one(&self, tx: &mut Tx, key: &Key, token: i64) -> Result<Option<PendingState>> {
        let token = self.token("settle_batch", key, token).await?;
        if self.mistake == Mistake::SettleCommitsAlone {
            let mut own = self.memory.begin().await?;
            let settled = self.memory.settle(&mut own, key, token).await?;
            return self.memory.commit(own).await.map(|()| settled);
        }
        if self.mistake == Mistake::SettleIgnoresGroup {
            for other in self
                .memory
                .groups()
                .await?
                .into_iter()
                .filter(|other| other != key.group())
            {
                self.memory
                    .replace(tx.open()?, &Key::new(other, key.id()), None)
                    .await?;
            }
        }
        let settled = self.memory.settle(tx.open()?, key, token).await?;
        if self.mistake == Mistake::SettleDropsFingerprint && settled == Some(PendingState::Running) {
            self.without_fingerprint.lock().await.push(key.clone());
        }
        Ok(settled)
    }

    async fn renew_one(&self, key: &Key, token: i64, lease: Duration) -> Result<bool> {
        let lease = match self.mistake {
            Mistake::RenewalDoesNotExtend => Duration::ZERO,
            Mistake::RenewalAddsToOldEnd => {
                let end = self
                    .memory
                    .find_pending(key)
                    .await?
                    .and_then(|found| found.available_at);
                let now = self.memory.read_checkpoints(key.group(), "").await?.now;
                lease + end.and_then(|end| end.duration_since(now).ok()).unwrap_or_default()
            }
            _ => self.duration("renew_batch", lease),
        };
        self.memory
            .renew(key, self.token("renew_batch", key, token).await?, lease)
            .await
    }

    async fn apply_update(&self, group: &ConsumerGroup, mut update: Update) -> Result<bool> {
        let key = Key::new(group.clone(), update.id);
        let seen = self.memory.find_pending(&key).await?;
        let is_release = update == Update::release(update.lease());
        update.token = self.token("update_batch", &key, update.token).await?;
        update.error = update.error.map(|error| self.error("update_batch", &error).into());
        update.then = match (self.mistake, update.then) {
            (Mistake::BlockOnlyFails, AfterUpdate::Block) => AfterUpdate::Dead,
            (Mistake::UpdateIgnoresDelay, AfterUpdate::Due(_)) => AfterUpdate::Due(Duration::ZERO),
            (Mistake::ReleaseStallsKey, _) if is_release => AfterUpdate::Due(Duration::MAX),
            (_, AfterUpdate::Due(delay)) => AfterUpdate::Due(self.duration("update_batch", delay)),
            (_, then) => then,
        };
        match self.mistake {
            Mistake::ReleaseCountsAttempt if is_release => {
                update.attempts = seen.as_ref().map(|seen| seen.message.attempt + 1);
            }
            Mistake::UpdateClearsNotes => update.notes = Some(update.notes.unwrap_or_default()),
            Mistake::UpdateIgnoresLane => update.lane = None,
            _ => {}
        }
        let token = update.token;
        let is_updated = self.memory.update_batch(group, &[update]).await? == [true];
        let stale = seen.filter(|seen| seen.message.token == token && !is_updated);
        let Some(seen) = stale.filter(|_| self.mistake == Mistake::UpdateLooksFirst) else {
            return Ok(is_updated);
        };
        let mut own = self.memory.begin().await?;
        self.memory.park(&mut own, &seen, Duration::ZERO).await?;
        self.memory.commit(own).await.map(|()| true)
    }

    async fn change_one(&self, key: &Key, mut change: PendingChange, mut seen: Revision) -> Result<bool> {
        match (self.mistake, change) {
            (Mistake::RetryIgnoresRunning, PendingChange::Retry) => {
                let found = self.memory.find_pending(key).await?;
                if let Some(mut dead) = found.filter(|found| found.state == seen.state) {
                    dead.ordering_key = None;
                    let mut own = self.memory.begin().await?;
                    self.memory.park(&mut own, &dead, Duration::ZERO).await?;
                    self.memory.commit(own).await?;
                }
            }
            (Mistake::RetryIgnoresGroup, PendingChange::Retry) => {
                for other in self
                    .memory
                    .groups()
                    .await?
                    .into_iter()
                    .filter(|other| other != key.group())
                {
                    self.memory.retry(&Key::new(other, key.id())).await?;
                }
            }
            (Mistake::RestoreRetries, PendingChange::Restore) => change = PendingChange::Retry,
            (Mistake::LookUpOmitsToken, _) => seen.token = None,
            _ => {}
        }
        let is_changed = self.memory.change_batch(key.group(), change, &[seen]).await? == [true];
        if is_changed && self.mistake == Mistake::DiscardForgets && change == PendingChange::Discard {
            self.memory.forget(key).await?;
        }
        Ok(is_changed)
    }
}

#[async_trait]
impl Pending for Store {
    async fn renew_batch(&self, group: &ConsumerGroup, leases: &[Lease], duration: Duration) -> Result<Vec<bool>> {
        let mut renewed = Vec::new();
        for lease in leases {
            let key = Key::new(group.clone(), lease.id);
            renewed.push(self.renew_one(&key, lease.token, duration).await?);
        }
        Ok(renewed)
    }

    async fn update_batch(&self, group: &ConsumerGroup, updates: &[Update]) -> Result<Vec<bool>> {
        let mut results = Vec::new();
        for update in self.batch("update_batch", updates) {
            results.push(self.apply_update(group, update.clone()).await?);
        }
        Ok(results)
    }

    async fn lanes(&self, group: &ConsumerGroup, before: Option<&str>, limit: u32) -> Result<Vec<String>> {
        let before = before.filter(|_| self.mistake != Mistake::LanesRepeatTheirFirstPage);
        self.memory.lanes(group, before, limit).await
    }

    async fn change_batch(
        &self,
        group: &ConsumerGroup,
        change: PendingChange,
        messages: &[Revision],
    ) -> Result<Vec<bool>> {
        let mut changed = Vec::new();
        for &seen in messages {
            changed.push(self.change_one(&Key::new(group.clone(), seen.id), change, seen).await?);
        }
        Ok(changed)
    }

    async fn acquire(&self, key: &Key, lease: Duration) -> Result<Acquired> {
        let looked = self.memory.find(key).await?;
        match self.memory.acquire(key, self.duration("acquire", lease)).await? {
            Acquired::Duplicate(_) if looked.is_none() && self.mistake == Mistake::AcquireLooksFirst => {
                let (id, token, attempt) = (key.id(), 1, 1);
                Ok(Acquired::Leased(Lease { id, token, attempt }))
            }
            acquired => Ok(acquired),
        }
    }

    async fn replace(
        &self,
        tx: &mut Tx,
        key: &Key,
        mut new: Option<(&PendingMessage, Due)>,
    ) -> Result<Option<PendingMessage>> {
        if let (Some((_, due)), Mistake::ReplaceIgnoresDue) = (&mut new, self.mistake) {
            *due = Due::After(Duration::ZERO);
        }
        self.memory.replace(tx.open()?, key, new).await
    }

    async fn blocked_keys(&self, tx: &mut Tx, group: &ConsumerGroup, keys: &[String]) -> Result<Vec<String>> {
        self.memory
            .blocked_keys(tx.open()?, group, self.batch("blocked_keys", keys))
            .await
    }

    async fn find_pending(&self, key: &Key) -> Result<Option<PendingMessage>> {
        let mut found = self.memory.find_pending(key).await?;
        if let (Some(found), Mistake::LookUpOmitsToken) = (&mut found, self.mistake) {
            found.message.token = 0;
        }
        Ok(found)
    }

    async fn repair(&self, repaired: &PendingMessage) -> Result<bool> {
        let mut repaired = repaired.clone();
        repaired.message.token = self.token("repair", &repaired.key(), repaired.message.token).await?;
        self.memory.repair(&repaired).await
    }

    async fn list_pending(
        &self,
        group: &ConsumerGroup,
        state: Option<PendingState>,
        after: Option<&PendingMessage>,
        limit: u32,
    ) -> Result<Vec<PendingMessage>> {
        let after = after.filter(|_| self.mistake != Mistake::ListRepeatsItsFirstPage);
        let mut listed = self.memory.list_pending(group, state, after, limit).await?;
        if self.mistake == Mistake::ListOmitsNotes {
            for pending in &mut listed {
                pending.notes.clear();
            }
        }
        Ok(listed)
    }

    async fn count_pending(&self, group: &ConsumerGroup) -> Result<PendingCounts> {
        let mut counts = self.memory.count_pending(group).await?;
        if self.mistake == Mistake::OldestIsNewest {
            let waiting = self
                .memory
                .list_pending(group, Some(PendingState::Waiting), None, u32::MAX);
            counts.oldest_waiting = waiting.await?.last().map(|newest| newest.created_at);
        }
        if self.mistake == Mistake::BlockingCountsAsWaiting {
            counts.waiting += std::mem::take(&mut counts.dead);
        }
        Ok(counts)
    }

    async fn park_batch(&self, tx: &mut Tx, messages: &[(&PendingMessage, Duration)]) -> Result<Vec<bool>> {
        let mut messages = messages.to_vec();
        if self.mistake == Mistake::ParksInOrderOfIds {
            messages.sort_by_key(|(parked, _)| parked.message.id);
        }
        let mut parked = Vec::new();
        for &(message, delay) in &messages {
            let delay = match self.mistake {
                Mistake::ParksWithFirstDelay => messages[0].1,
                _ => delay,
            };
            parked.push(self.park_one(tx, message, delay).await?);
        }
        Ok(parked)
    }

    async fn take_batch(&self, group: &ConsumerGroup, take: &Take) -> Result<Taken> {
        let mut take = self.distort(take);
        match self.mistake {
            Mistake::TakeLooksAtFewRows if self.memory.count_pending(group).await?.waiting > 100 => take.limit = 0,
            Mistake::InterruptedRunsAlone => {
                let alone = self
                    .memory
                    .take_batch(group, &Take::new(1, take.lease).lanes([]))
                    .await?;
                if !alone.messages.is_empty() {
                    return Ok(alone);
                }
            }
            _ => {}
        }
        let mut taken = self.memory.take_batch(group, &take).await?;
        match self.mistake {
            Mistake::TakesBackwards => taken.messages.reverse(),
            Mistake::DropsWhatDoesNotFit => taken.messages.truncate(1),
            Mistake::ReportsOnlyTakenLanes => {
                taken.has_named_lanes = taken.messages.iter().any(|taken| !taken.lane.is_empty());
            }
            Mistake::TakeCountsAttempt => {
                for pending in &taken.messages {
                    let update = Update::new(pending.message.lease(), AfterUpdate::KeepLease);
                    self.memory
                        .update_batch(group, &[update.attempts(pending.message.attempt + 1)])
                        .await?;
                }
            }
            _ => {}
        }
        Ok(taken)
    }

    async fn settle_batch(
        &self,
        tx: &mut Tx,
        group: &ConsumerGroup,
        leases: &[Lease],
    ) -> Result<Vec<Option<PendingState>>> {
        let mut settled = Vec::new();
        for lease in self.batch("settle_batch", leases) {
            settled.push(
                self.settle_one(tx, &Key::new(group.clone(), lease.id), lease.token)
                    .await?,
            );
        }
        if self.mistake == Mistake::SettlesBackwards {
            settled.reverse();
        }
        Ok(settled)
    }
}
