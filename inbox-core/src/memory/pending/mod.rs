//! The implementation of [`Pending`] for [`MemoryInbox`].

mod operators;
mod replace;
mod take;

use std::time::{Duration, SystemTime};

use async_trait::async_trait;

use super::{MemoryInbox, MemoryTx, NO_TX, State, TxNumber};
use crate::claim::{InFlight, Processed};
use crate::error::Result;
use crate::message::{ConsumerGroup, Key, Lease, Message};
use crate::store::types::{
    Due, PendingChange, PendingCounts, PendingMessage, PendingState, Revision, ScanPage, Scanned,
};
use crate::store::{Acquired, Pending, Take};

/// A pending message.
#[derive(Debug, Clone)]
pub(super) struct Row {
    pub(super) message: PendingMessage,
    /// The message's queue position. Positions increase in the order in which messages are stored.
    position: u64,
    /// The open transaction that has locked this row to delete or replace it.
    pub(super) locked_by: Option<TxNumber>,
}

impl Row {
    fn has_lease(&self) -> bool {
        matches!(self.message.state, PendingState::Running | PendingState::Leased)
    }

    fn is_active(&self) -> bool {
        matches!(self.message.state, PendingState::Waiting | PendingState::Running) || self.message.blocks_key
    }

    pub(super) fn is_discarded(&self) -> bool {
        self.message.state == PendingState::Discarded
    }

    /// Returns `true` if a purge with this `cutoff` can delete the row. That is the case for:
    ///
    /// - a message that an operator discarded before `cutoff`,
    /// - a row that only holds a lease on a message that the broker still has, if the lease ended before `cutoff`.
    pub(super) fn has_ended(&self, cutoff: SystemTime) -> bool {
        let can_end = matches!(self.message.state, PendingState::Discarded | PendingState::Leased);
        can_end && self.message.available_at.is_some_and(|at| at < cutoff)
    }

    fn is_due(&self, now: SystemTime) -> bool {
        self.locked_by.is_none() && self.message.available_at.is_some_and(|at| at <= now)
    }

    /// Returns `true` if later messages with this ordering key must wait for this one.
    fn blocks(&self, group: &ConsumerGroup, key: &str) -> bool {
        self.is_active() && self.message.group == *group && self.message.ordering_key.as_deref() == Some(key)
    }
}

impl State {
    fn next_token(&mut self) -> i64 {
        let now = self.now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let now = i64::try_from(now.as_micros()).unwrap_or_default();
        self.last_token = now.max(self.last_token + 1);
        self.last_token
    }

    /// Returns the row if `token` is its current lease token. If a transaction has locked the row, returns that
    /// transaction's number as the error.
    fn leased_row(&mut self, key: &Key, token: i64) -> Result<Option<&mut Row>, TxNumber> {
        let row = self.pending.get_mut(key);
        let Some(row) = row.filter(|row| row.has_lease() && row.message.message.token == token) else {
            return Ok(None);
        };
        row.locked_by.map_or(Ok(Some(row)), Err)
    }

    /// Leases a message under a new fencing token, and counts the attempt.
    ///
    /// The returned copy keeps its previous `state`. This lets the caller tell a message that was waiting from one that
    /// was already running, whose consumer may have crashed.
    fn lease(&mut self, key: &Key, duration: Duration) -> Option<PendingMessage> {
        let token = self.next_token();
        let expires_at = time_after(self.now(), duration);
        let message = &mut self.pending.get_mut(key)?.message;
        message.message.token = token;
        message.message.attempt += 1;
        message.available_at = Some(expires_at);
        let leased = message.clone();
        if message.state == PendingState::Waiting {
            message.state = PendingState::Running;
        }
        Some(leased)
    }

    /// Ends a lease and invalidates its token.
    fn end_lease(
        &mut self,
        key: &Key,
        token: i64,
        change: impl FnOnce(&mut PendingMessage, SystemTime),
    ) -> Result<bool, TxNumber> {
        let next = self.next_token();
        let now = self.now();
        let Some(row) = self.leased_row(key, token)? else {
            return Ok(false);
        };
        row.message.message.token = next;
        if row.message.state == PendingState::Running {
            row.message.state = PendingState::Waiting;
        }
        change(&mut row.message, now);
        Ok(true)
    }
}

impl<W: Send + 'static> MemoryInbox<W> {
    async fn park_one(&self, tx: &mut MemoryTx<W>, message: &PendingMessage, delay: Duration) -> Result<bool> {
        self.check_owner(tx)?;
        let key = message.key();
        self.wait_for(tx.number, |state| {
            let now = state.now();
            if let Some(row) = state.pending.get_mut(&key) {
                if let Some(holder) = row.locked_by.filter(|holder| *holder != tx.number) {
                    return Err(holder);
                }
                if row.locked_by.is_none() && row.has_lease() && !row.is_due(now) {
                    return Ok(false);
                }
                row.locked_by = Some(tx.number);
            }
            state.last_position += 1;
            let message = PendingMessage {
                created_at: now,
                available_at: (message.state != PendingState::Dead).then(|| time_after(now, delay)),
                blocks_key: message.blocks_key && message.state == PendingState::Dead && message.ordering_key.is_some(),
                ..message.clone()
            };
            let row = Row {
                message,
                position: state.last_position,
                locked_by: None,
            };
            tx.pending.insert(key.clone(), Some(row));
            Ok(true)
        })
        .await
    }

    async fn settle_one(&self, tx: &mut MemoryTx<W>, key: &Key, token: i64) -> Result<Option<PendingState>> {
        self.check_owner(tx)?;
        let settled = self.wait_for(tx.number, |state| {
            let row = state.leased_row(key, token)?;
            let settled = row.map(|row| {
                row.locked_by = Some(tx.number);
                row.message.state
            });
            Ok((settled, state.records.get(key).copied(), state.now()))
        });
        let (settled, record, now) = settled.await?;
        if settled.is_some() {
            tx.pending.insert(key.clone(), None);
        }
        if let (Some(PendingState::Running), Some(record)) = (settled, record) {
            let processed = Processed::new(Some(now), record.fingerprint);
            tx.claimed.insert(key.clone(), processed);
        }
        Ok(settled)
    }

    /// Ends leases without counting their attempts. If `reason` is `None`, the messages keep their errors.
    async fn give_back(
        &self,
        group: &ConsumerGroup,
        leases: &[Lease],
        reason: Option<&str>,
        delay: Duration,
    ) -> Result<Vec<bool>> {
        let change = |message: &mut PendingMessage, now| {
            if let Some(reason) = reason {
                reason.clone_into(&mut message.error);
            }
            message.message.attempt = message.message.attempt.saturating_sub(1);
            message.available_at = Some(time_after(now, delay));
        };
        let mut ended = Vec::with_capacity(leases.len());
        for lease in leases {
            let key = Key::new(group.clone(), lease.id);
            let is_ended = self.wait_for(NO_TX, |state| state.end_lease(&key, lease.token, change));
            ended.push(is_ended.await?);
        }
        Ok(ended)
    }
}

#[async_trait]
impl<W: Send + 'static> Pending for MemoryInbox<W> {
    async fn park_batch(&self, tx: &mut Self::Tx, messages: &[(&PendingMessage, Duration)]) -> Result<Vec<bool>> {
        let mut parked = Vec::with_capacity(messages.len());
        for &(message, delay) in messages {
            parked.push(self.park_one(tx, message, delay).await?);
        }
        Ok(parked)
    }

    async fn settle_batch(
        &self,
        tx: &mut Self::Tx,
        group: &ConsumerGroup,
        leases: &[Lease],
    ) -> Result<Vec<Option<PendingState>>> {
        let mut settled = Vec::with_capacity(leases.len());
        for lease in leases {
            let key = Key::new(group.clone(), lease.id);
            settled.push(self.settle_one(tx, &key, lease.token).await?);
        }
        Ok(settled)
    }

    async fn take_batch(&self, group: &ConsumerGroup, take: Take) -> Result<Vec<PendingMessage>> {
        Ok(self.shared.lock().take(group, take))
    }

    async fn fail(&self, key: &Key, token: i64, error: &str, retry_after: Option<Duration>) -> Result<bool> {
        let change = |message: &mut PendingMessage, now| {
            error.clone_into(&mut message.error);
            message.available_at = retry_after.map(|delay| time_after(now, delay));
            if retry_after.is_none() {
                message.state = PendingState::Dead;
            }
        };
        self.wait_for(NO_TX, |state| state.end_lease(key, token, change)).await
    }

    async fn release_batch(&self, group: &ConsumerGroup, leases: &[Lease]) -> Result<Vec<bool>> {
        self.give_back(group, leases, None, Duration::ZERO).await
    }

    async fn postpone_batch(
        &self,
        group: &ConsumerGroup,
        leases: &[Lease],
        reason: &str,
        delay: Duration,
    ) -> Result<Vec<bool>> {
        self.give_back(group, leases, Some(reason), delay).await
    }

    async fn bring_forward(
        &self,
        group: &ConsumerGroup,
        reason: &str,
        from: SystemTime,
        limit: u32,
    ) -> Result<Vec<SystemTime>> {
        let mut state = self.shared.lock();
        let now = state.now();
        let mut waiting: Vec<&mut PendingMessage> = (state.pending.values_mut())
            .filter(|row| row.locked_by.is_none())
            .map(|row| &mut row.message)
            .filter(|message| message.state == PendingState::Waiting && message.group == *group)
            .filter(|message| {
                message.error == reason && message.available_at.is_some_and(|due| now < due && from <= due)
            })
            .collect();
        waiting.sort_by_key(|message| message.available_at);
        waiting.truncate(limit as usize);
        Ok(waiting
            .into_iter()
            .filter_map(|message| message.available_at.replace(now))
            .collect())
    }

    async fn replace(
        &self,
        tx: &mut Self::Tx,
        key: &Key,
        new: Option<(&PendingMessage, Due)>,
    ) -> Result<Option<PendingMessage>> {
        self.check_owner(tx)?;
        self.wait_for(tx.number, |state| state.replace(tx, key, new)).await
    }

    async fn block(&self, key: &Key, token: i64, error: &str) -> Result<bool> {
        let change = |message: &mut PendingMessage, _| {
            error.clone_into(&mut message.error);
            message.state = PendingState::Dead;
            message.available_at = None;
            message.blocks_key = message.ordering_key.is_some();
        };
        self.wait_for(NO_TX, |state| state.end_lease(key, token, change)).await
    }

    async fn acquire(&self, key: &Key, lease: Duration) -> Result<Acquired> {
        self.wait_for(NO_TX, |state| {
            if let Some(holder) = state.in_flight.get(key) {
                return Err(*holder);
            }
            if let Some(processed) = state.records.get(key) {
                return Ok(Acquired::Duplicate(*processed));
            }
            let now = state.now();
            if let Some(row) = state.pending.get(key) {
                if let Some(holder) = row.locked_by {
                    return Err(holder);
                }
                if !row.is_due(now) {
                    let expires_at = row.message.available_at.unwrap_or(now);
                    let remaining = expires_at.duration_since(now).unwrap_or_default();
                    return Ok(Acquired::InFlight(InFlight::new().retry_after(remaining)));
                }
            }
            state.pending.entry(key.clone()).or_insert_with(|| Row {
                message: PendingMessage {
                    created_at: now,
                    ..PendingMessage::new(key.group().clone(), Message::new(key.id(), []), PendingState::Leased)
                },
                position: 0,
                locked_by: None,
            });
            let leased = state.lease(key, lease).map(|leased| leased.message.lease());
            Ok(leased.map_or(Acquired::InFlight(InFlight::new()), Acquired::Leased))
        })
        .await
    }

    async fn renew_batch(&self, group: &ConsumerGroup, leases: &[Lease], duration: Duration) -> Result<Vec<bool>> {
        let mut state = self.shared.lock();
        let expires_at = time_after(state.now(), duration);
        let renew = |lease: &Lease| match state.leased_row(&Key::new(group.clone(), lease.id), lease.token) {
            Ok(row) => row.map(|row| row.message.available_at = Some(expires_at)).is_some(),
            Err(_settled) => true,
        };
        Ok(leases.iter().map(renew).collect())
    }

    async fn blocked_keys(&self, tx: &mut Self::Tx, group: &ConsumerGroup, keys: &[String]) -> Result<Vec<String>> {
        self.check_owner(tx)?;
        let state = self.shared.lock();
        let committed = state.pending.iter().filter(|(key, _)| !tx.pending.contains_key(key));
        let rows: Vec<&Row> = committed
            .map(|(_, row)| row)
            .chain(tx.pending.values().flatten())
            .collect();
        let blocked = keys.iter().filter(|key| rows.iter().any(|row| row.blocks(group, key)));
        Ok(blocked.cloned().collect())
    }

    async fn find_pending(&self, key: &Key) -> Result<Option<PendingMessage>> {
        let state = self.shared.lock();
        Ok(state.pending.get(key).map(|row| row.message.clone()))
    }

    async fn list_pending(
        &self,
        group: &ConsumerGroup,
        state: Option<PendingState>,
        after: Option<&PendingMessage>,
        limit: u32,
    ) -> Result<Vec<PendingMessage>> {
        let position = |message: &PendingMessage| (message.created_at, message.message.id);
        let after = after.map(position);
        let rows = self.shared.lock();
        let mut page: Vec<&PendingMessage> = rows
            .pending
            .values()
            .map(|row| &row.message)
            .filter(|message| message.group == *group && state.is_none_or(|state| state == message.state))
            .filter(|message| after.is_none_or(|after| position(message) > after))
            .collect();
        page.sort_by_key(|message| position(message));
        page.truncate(limit as usize);
        Ok(page.into_iter().map(operators::without_content).collect())
    }

    async fn count_pending(&self, group: &ConsumerGroup) -> Result<PendingCounts> {
        let rows = self.shared.lock();
        let mut counts = PendingCounts::default();
        for state in PendingState::ALL {
            let messages = rows.pending.values().map(|row| &row.message);
            let created = messages.filter(|message| message.group == *group && message.state == state);
            let created: Vec<SystemTime> = created.map(|message| message.created_at).collect();
            counts.set(state, created.len() as u64, created.iter().min().copied());
        }
        Ok(counts)
    }

    async fn scan_pending(&self, group: &ConsumerGroup, page: ScanPage<'_>) -> Result<Vec<Scanned>> {
        Ok(self.shared.lock().scan(group, page))
    }

    async fn change_batch(
        &self,
        group: &ConsumerGroup,
        change: PendingChange,
        messages: &[Revision],
    ) -> Result<Vec<bool>> {
        operators::change_batch(self, group, change, messages).await
    }

    async fn repair(&self, repaired: &PendingMessage) -> Result<bool> {
        operators::repair(self, repaired).await
    }
}

/// Returns the time `now + delay`. Does not overflow for durations such as `Duration::MAX`.
fn time_after(now: SystemTime, delay: Duration) -> SystemTime {
    const CENTURY: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);
    now + delay.min(CENTURY)
}
