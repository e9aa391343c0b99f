//! Releases leases that were committed on the server but never reached the consumer.
//!
//! With semi-synchronous replication, the commit of a lease waits while no replica is connected, and the caller may
//! time out. The server keeps the rows locked, and completes the commit when a replica reconnects. Nobody would then
//! process the messages, and each would count as interrupted when its lease expires.
//!
//! We therefore remember such leases. The group's next dequeue or `acquire` releases them first, and leases nothing new
//! until that succeeds.

use std::collections::{HashMap, HashSet};

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Lease, PendingMessage, PendingState, Result};
use parking_lot::Mutex;

use super::PendingMessages;
use crate::connection::server::Replication;
use crate::transaction::MySqlTx;

/// Leases, each paired with the state that its message had before it was leased.
type Leases = Vec<(Lease, PendingState)>;

#[derive(Default)]
pub(super) struct Unconfirmed(Mutex<HashMap<ConsumerGroup, Leases>>);

/// A drop guard that records its leases as unconfirmed unless the commit succeeds.
struct Guard<'u> {
    all: &'u Unconfirmed,
    group: &'u ConsumerGroup,
    leases: Leases,
}

impl Unconfirmed {
    const fn guard<'u>(&'u self, group: &'u ConsumerGroup, leases: Leases) -> Guard<'u> {
        Guard {
            all: self,
            group,
            leases,
        }
    }
}

impl Guard<'_> {
    async fn commit(mut self, tx: MySqlTx) -> Result<()> {
        tx.commit().await?;
        self.leases.clear();
        Ok(())
    }
}

impl Drop for Guard<'_> {
    fn drop(&mut self) {
        if !self.leases.is_empty() {
            let mut all = self.all.0.lock();
            all.entry(self.group.clone()).or_default().append(&mut self.leases);
        }
    }
}

impl PendingMessages {
    /// Commits the transaction that leased the messages in `leased`. With semi-synchronous replication, a failed or
    /// cancelled commit records the leases as unconfirmed, to be released later.
    pub(super) async fn commit_and_track(
        &self,
        tx: MySqlTx,
        group: &ConsumerGroup,
        leased: &[PendingMessage],
    ) -> Result<()> {
        if tx.session.features.replication != Replication::SemiSync {
            return tx.commit().await;
        }
        let with_states = leased.iter().map(|pending| (pending.message.lease(), pending.state));
        self.unconfirmed.guard(group, with_states.collect()).commit(tx).await
    }

    /// Releases the group's leases whose commit failed or was cancelled, because the server may have completed that
    /// commit anyway. Takes no round trip if there are none.
    pub(super) async fn release_unconfirmed(&self, group: &ConsumerGroup) -> Result<()> {
        let Some(leases) = self.unconfirmed.0.lock().remove(group) else {
            return Ok(());
        };
        let mut guard = self.unconfirmed.guard(group, leases);
        let mut tx = self.sessions.begin_internal().await?;

        // Skip messages that another consumer has leased since. Their rows may be locked for as long as a handler runs.
        let find = |(lease, _): &(Lease, PendingState)| self.sql.find_later_lease(group, lease);
        let taken: HashSet<Uuid> = tx.script(guard.leases.iter().map(find).collect()).await?.ids()?;
        guard.leases.retain(|(lease, _)| !taken.contains(&lease.id.as_uuid()));

        let undo = |(lease, state): &(Lease, PendingState)| self.sql.undo_lease(group, lease, *state);
        tx.script(guard.leases.iter().map(undo).collect()).await?;
        guard.commit(tx).await
    }
}
