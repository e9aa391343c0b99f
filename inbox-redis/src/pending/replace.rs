//! Replaces or deletes a pending message as part of a transaction.

use std::time::UNIX_EPOCH;

use inbox_core::store::Due;
use inbox_core::{Key, PendingMessage, PendingState, Result, from_ticks};

use super::PendingStore;
use super::message::{self, Fields};
use crate::schema::lua;
use crate::schema::record::MICROSECOND;
use crate::transaction::RedisTx;

impl PendingStore {
    /// Makes `tx` replace a pending message on commit, or delete it if `new` is `None`, and returns the previous
    /// message.
    ///
    /// Costs one round trip. The commit fails if another client changes the message first.
    pub(crate) async fn replace_at_commit(
        &self,
        tx: &mut RedisTx,
        key: &Key,
        new: Option<(&PendingMessage, Due)>,
    ) -> Result<Option<PendingMessage>> {
        self.require_slot_of(tx)?;
        let group = key.group();
        self.guards.finish_undos(group, &[key.id()]).await?;
        let watch = self.guards.watch_command(&[self.db.keys.pending(group, key.id())]);
        let find = self.db.script_for(lua!("find_to_replace"), key);
        let reply = tx.connection.call(Some(watch), &find, "look up a pending message");
        let (now, stored): (i64, Fields) = reply.await?;
        let previous = match tx.pending.get(key) {
            Some(own) => own.clone(),
            None => message::read_if_found(group, &stored)?.filter(|stored| stored.state != PendingState::Leased),
        };
        tx.has_replaced |= new.is_some() || previous.is_some();
        if let Some((message, due)) = new {
            let parked = [(message, due.delay(from_ticks(now, MICROSECOND).unwrap_or(UNIX_EPOCH)))];
            self.check_size(&parked).await?;
            self.park_at_commit(tx, &parked);
        } else if previous.is_some() {
            let delete = self.db.script_for(lua!("delete"), key);
            tx.change(delete.with_text(), Vec::new());
            tx.pending.insert(key.clone(), None);
        } else {
            // The message does not exist, but perhaps only because of a recent deletion that a failover could still
            // undo. Wait for the replicas before we report the message as gone. We cannot leave the wait to the commit,
            // because an empty commit does not wait.
            self.guards.confirm(&mut tx.connection).await?;
        }
        Ok(previous)
    }
}
