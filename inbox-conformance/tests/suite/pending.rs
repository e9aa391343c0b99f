//! The implementation of [`Pending`] for [`Store`], with one deliberate mistake.

use std::time::Duration;

use inbox_conformance::async_trait;
use inbox_core::store::Due;
use inbox_core::{
    Acquired, Checkpoints, ConsumerGroup, Key, Lease, Pending, PendingChange, PendingCounts, PendingMessage,
    PendingState, Result, Revision, Take, Transactions, Upkeep,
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
                // The test's clock advances only while all tasks wait, so a racing `fail` always comes first.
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
            Mistake::OrderIsIgnored => message.ordering_key = None,
            Mistake::KeysAreCut => message.ordering_key.iter_mut().for_each(|key| key.truncate(255)),
            _ => {}
        }
        self.memory
            .park(tx.open()?, &message, self.duration("park_batch", delay))
            .await
    }

    async fn take_heads(&self, group: &ConsumerGroup, limit: u32, lease: Duration) -> Result<Vec<PendingMessage>> {
        let lease = match self.mistake {
            Mistake::TakeDoesNotLease => Duration::ZERO,
            _ => self.duration("take_batch", lease),
        };
        if self.mistake == Mistake::TakeLooksAtFewRows && self.memory.count_pending(group).await?.waiting > 100 {
            return Ok(Vec::new());
        }
        let mut taken = self.memory.take_batch(group, Take::new(limit, lease)).await?;
        if self.mistake == Mistake::InterruptedRunsWithOthers && taken.len() == 1 {
            taken.extend(self.memory.take_batch(group, Take::new(limit - 1, lease)).await?);
        }
        Ok(taken)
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

    async fn release_one(&self, key: &Key, token: i64) -> Result<bool> {
        match self.mistake {
            Mistake::ReleaseCountsAttempt => self.memory.fail(key, token, "", Some(Duration::ZERO)).await,
            Mistake::ReleaseStallsKey => self.memory.fail(key, token, "", Some(Duration::MAX)).await,
            _ => {
                self.memory
                    .release(key, self.token("release_batch", key, token).await?)
                    .await
            }
        }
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

    async fn release_batch(&self, group: &ConsumerGroup, leases: &[Lease]) -> Result<Vec<bool>> {
        let mut released = Vec::new();
        for lease in leases {
            let key = Key::new(group.clone(), lease.id);
            released.push(self.release_one(&key, lease.token).await?);
        }
        Ok(released)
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

    async fn postpone_batch(
        &self,
        group: &ConsumerGroup,
        leases: &[Lease],
        reason: &str,
        delay: Duration,
    ) -> Result<Vec<bool>> {
        let delay = match self.mistake {
            Mistake::PostponeIgnoresDelay => Duration::ZERO,
            _ => delay,
        };
        let mut postponed = Vec::new();
        for &(mut lease) in self.batch("postpone_batch", leases) {
            let key = Key::new(group.clone(), lease.id);
            if self.mistake == Mistake::PostponeIgnoresToken {
                lease.token = self
                    .memory
                    .find_pending(&key)
                    .await?
                    .map_or(0, |current| current.message.token);
            }
            if self.mistake == Mistake::PostponeCountsAttempt {
                postponed.push(self.fail(&key, lease.token, reason, Some(delay)).await?);
            } else {
                postponed.extend(self.memory.postpone_batch(group, &[lease], reason, delay).await?);
            }
        }
        Ok(postponed)
    }

    async fn fail(&self, key: &Key, token: i64, error: &str, retry_after: Option<Duration>) -> Result<bool> {
        if self.mistake == Mistake::FailLooksFirst {
            let seen = self
                .memory
                .find_pending(key)
                .await?
                .filter(|seen| seen.message.token == token);
            let has_failed = self.memory.fail(key, token, error, retry_after).await?;
            let Some(seen) = seen.filter(|_| !has_failed) else {
                return Ok(has_failed);
            };
            let mut own = self.memory.begin().await?;
            self.memory.park(&mut own, &seen, Duration::ZERO).await?;
            return self.memory.commit(own).await.map(|()| true);
        }
        let retry_after = retry_after.map(|delay| self.duration("fail", delay));
        self.memory
            .fail(
                key,
                self.token("fail", key, token).await?,
                self.error("fail", error),
                retry_after,
            )
            .await
    }

    async fn block(&self, key: &Key, token: i64, error: &str) -> Result<bool> {
        match self.mistake {
            Mistake::BlockOnlyFails => self.memory.fail(key, token, error, None).await,
            _ => {
                self.memory
                    .block(key, self.token("block", key, token).await?, self.error("block", error))
                    .await
            }
        }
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
        self.memory.list_pending(group, state, after, limit).await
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

    async fn take_batch(&self, group: &ConsumerGroup, take: Take) -> Result<Vec<PendingMessage>> {
        match self.mistake {
            Mistake::TakesBackwards => Ok(self.memory.take_batch(group, take).await?.into_iter().rev().collect()),
            Mistake::IgnoresLimitPerKey => self.memory.take_batch(group, take.per_key(take.limit)).await,
            Mistake::TokensAreNotCompared => self.memory.take_batch(group, take).await,
            Mistake::DropsWhatDoesNotFit => {
                let mut taken = self.memory.take_batch(group, take.bytes(usize::MAX)).await?;
                taken.truncate(1);
                Ok(taken)
            }
            // The laws must accept a store that returns one message per key and ignores the other options.
            _ => self.take_heads(group, take.limit, take.lease).await,
        }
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
