//! Renews leases without touching their messages, which an open transaction may have settled.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, SystemTime};

use inbox_core::PendingState::{Leased, Running};
use inbox_core::{ConsumerGroup, MessageId, PendingMessage, Result};

use crate::format::{Index, Keys, NOTHING, Part, Renewal, Row};
use crate::rows::{is_due, later};
use crate::tx::{Work, alone};
use crate::{KeyValue, KeyValueInbox};

/// How long the renewal of settled messages waits for a transaction.
const PATIENCE: Duration = Duration::from_secs(1);

/// What this process knows of leases, by their tokens. The database's only writer may be busy with a handler.
#[derive(Default)]
pub(crate) struct Renewals {
    /// The ends of renewed leases in an embedded database.
    ends: Mutex<HashMap<i64, SystemTime>>,
    /// The leases that open transactions have settled. Each of these keeps its entries alive.
    settled: Mutex<HashMap<(MessageId, i64), Weak<()>>>,
}

impl Renewals {
    fn lock(&self) -> MutexGuard<'_, HashMap<i64, SystemTime>> {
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
    /// Returns the true [`available_at`](PendingMessage::available_at).
    pub(crate) fn renewed(&self, pending: &PendingMessage, stored: Option<Renewal>) -> Option<SystemTime> {
        if !matches!(pending.state, Running | Leased) {
            return pending.available_at;
        }
        let token = pending.message.token;
        let stored = stored.filter(|stored| stored.token == token).map(|stored| stored.until);
        pending
            .available_at
            .max(stored)
            .max(self.renewals().lock().get(&token).copied())
    }

    /// Returns for each id and token whether its lease is valid.
    pub(crate) async fn renew_all(
        &self,
        group: &ConsumerGroup,
        leases: &[(MessageId, i64)],
        duration: Duration,
    ) -> Result<Vec<bool>> {
        let mut answers = vec![None; leases.len()];
        if self.database().is_embedded() {
            for (answer, &lease) in answers.iter_mut().zip(leases) {
                *answer = self.renew_in_memory(Keys(group), lease, duration).await?;
            }
        }
        if let Some(answers) = answers.iter().copied().collect() {
            return Ok(answers);
        }
        let mut open = answers.iter().zip(leases).filter(|(answer, _)| answer.is_none());
        // If their own transaction is the only writer, nobody can take them either.
        if open.all(|(_, lease)| self.renewals().is_settled(*lease)) && !self.can_begin().await {
            return Ok(answers.iter().map(|answer| answer.unwrap_or(true)).collect());
        }
        alone!(self, group, |work| {
            let mut all = Vec::new();
            for (answer, &lease) in answers.iter().zip(leases) {
                all.push(match answer {
                    Some(answer) => *answer,
                    None => work.renew(lease, duration).await?,
                });
            }
            all
        })
    }

    async fn can_begin(&self) -> bool {
        matches!(tokio::time::timeout(PATIENCE, self.database().begin()).await, Ok(Ok(_)))
    }

    /// Returns `None` if the lease has expired, because a take may be under way.
    async fn renew_in_memory(
        &self,
        keys: Keys<'_>,
        (id, token): (MessageId, i64),
        duration: Duration,
    ) -> Result<Option<bool>> {
        let Some(held) = self.peek_lease(keys, id, token).await? else {
            return Ok(Some(false));
        };
        let now = self.clock(None).await?.now;
        {
            let mut renewals = self.renewals().lock();
            renewals.retain(|_, until| now < *until);
            renewals.insert(token, later(now, duration)?);
        }
        // A take reads the clock before the renewals. So if the lease lasts even now, each take that it matters to sees this one.
        Ok((!is_due(&held, self.clock(None).await?.now)).then_some(true))
    }

    async fn peek_lease(&self, keys: Keys<'_>, id: MessageId, token: i64) -> Result<Option<PendingMessage>> {
        let pending = self.peek_pending(keys, id, Part::Renewal).await?;
        Ok(pending.filter(|pending| matches!(pending.state, Running | Leased) && pending.message.token == token))
    }
}

impl<K: KeyValue> Work<'_, K> {
    async fn renew(&mut self, (id, token): (MessageId, i64), duration: Duration) -> Result<bool> {
        // Whoever takes the message over writes this key, so one of the two sees the other.
        let key = self.keys.part(id, Part::Renewal);
        self.lock(key.clone()).await?;
        if self.store.peek_lease(self.keys, id, token).await?.is_none() {
            return Ok(false);
        }
        let until = later(self.now, duration)?;
        self.write(key, Some(Renewal { token, until }.value()));
        self.write(self.keys.entry(Index::Renewed, until, id), Some(NOTHING.into()));
        Ok(true)
    }

    pub(crate) async fn lock_renewal(&mut self, id: MessageId) -> Result<Option<Renewal>> {
        let value = self.lock(self.keys.part(id, Part::Renewal)).await?;
        value.as_deref().map(Renewal::read).transpose()
    }

    /// Returns whether a locked message is due, or its lease has expired. Nobody can then renew it before this transaction ends.
    pub(crate) async fn has_expired(&mut self, row: &Row) -> Result<bool> {
        if !row.is_held() || !is_due(&row.pending, self.now) {
            return Ok(is_due(&row.pending, self.now));
        }
        let renewal = self.lock_renewal(row.id()).await?;
        let has_expired = self.store.renewed(&row.pending, renewal) <= Some(self.now);
        if has_expired && renewal.is_some() {
            self.write(self.keys.part(row.id(), Part::Renewal), None);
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
