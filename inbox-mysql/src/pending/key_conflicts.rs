//! Prevents two consumers from holding messages with the same ordering key at the same time.
//!
//! Suppose that one consumer is dequeuing message B, the first in its key's queue. Meanwhile an earlier message A
//! appears, because its transaction commits late or it is retried. A second consumer now sees A as first, so both
//! consumers lease a message.
//!
//! Each consumer therefore commits its own lease first, and then checks for other leases on the key. At least one of
//! the two sees the other's lease and backs off. Unlike a lock, this also works across cluster nodes.

use std::collections::HashSet;

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, PendingMessage, PendingState, Result};

use super::PendingMessages;
use super::row::Entry;

/// Ordering keys that another consumer is using: another message with the key has an unexpired lease, or is locked by
/// the transaction that is completing it.
pub(super) type BusyKeys = HashSet<Vec<u8>>;

impl PendingMessages {
    /// Checks newly leased messages for competing leases on the same ordering key, and revokes competing leases that
    /// have expired. If a key is still busy, undoes our own leases for that key. Returns the busy keys.
    pub(super) async fn resolve_key_conflicts(
        &self,
        group: &ConsumerGroup,
        taken: &[PendingMessage],
    ) -> Result<BusyKeys> {
        let keys: HashSet<&[u8]> = taken.iter().filter_map(key_of).collect();
        if keys.is_empty() {
            return Ok(BusyKeys::new());
        }
        let own: HashSet<Uuid> = taken.iter().map(|pending| pending.message.id.as_uuid()).collect();
        let mut tx = self.sessions.begin_urgently().await?;
        let mut competitors = Entry::select(&mut tx, vec![self.sql.leased(group)]).await?;
        competitors.retain(|entry| {
            !own.contains(&entry.id) && entry.ordering_key.as_deref().is_some_and(|key| keys.contains(key))
        });

        let expired = competitors.iter().filter(|competitor| competitor.is_due());
        let locks = expired
            .map(|competitor| self.sql.lock_due(group, competitor.id, PendingState::Running))
            .collect();
        let abandoned: HashSet<Uuid> = tx.script(locks).await?.ids()?;
        competitors.retain(|competitor| !abandoned.contains(&competitor.id));
        let busy: BusyKeys = competitors
            .into_iter()
            .filter_map(|competitor| competitor.ordering_key)
            .collect();

        let mut statements: Vec<String> = abandoned.iter().map(|id| self.sql.revoke(group, *id)).collect();
        for pending in taken.iter().filter(|pending| is_busy(&busy, pending)) {
            statements.push(self.sql.undo_lease(group, &pending.message.lease(), pending.state));
        }
        tx.script(statements).await?;
        tx.commit().await?;
        Ok(busy)
    }
}

pub(super) fn is_busy(busy: &BusyKeys, pending: &PendingMessage) -> bool {
    key_of(pending).is_some_and(|key| busy.contains(key))
}

fn key_of(pending: &PendingMessage) -> Option<&[u8]> {
    pending.ordering_key.as_deref().map(str::as_bytes)
}
