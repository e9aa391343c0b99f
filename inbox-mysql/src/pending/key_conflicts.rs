//! Keeps two consumers from having messages with the same ordering key.
//!
//! A late commit or a retry can put a message in front of one that is being taken. Both consumers look for *rivals*
//! only after they have committed their leases, so at least one of them sees the other. Unlike a lock, this also works
//! between the nodes of a cluster.

use std::collections::HashSet;

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, PendingMessage, PendingState, Result};

use super::PendingMessages;
use super::row::Entry;

/// Ordering keys of which another message has a lease that lasts, or is being settled.
pub(super) type BusyKeys = HashSet<Vec<u8>>;

impl PendingMessages {
    /// Gives back the messages of busy keys, and returns these keys. Revokes the expired leases of rivals.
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
