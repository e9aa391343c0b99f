//! Replaces and deletes pending messages at the commit.

use std::time::UNIX_EPOCH;

use inbox_core::store::Due;
use inbox_core::{Key, PendingMessage, PendingState, Result, from_ticks};

use crate::message::{self, Fields};
use crate::record::MICROSECOND;
use crate::script;
use crate::store::RedisInbox;
use crate::tx::RedisTx;

impl RedisInbox {
    /// Takes one round trip. The commit fails if the message has changed by then.
    pub(super) async fn replace_at_commit(
        &self,
        tx: &mut RedisTx,
        key: &Key,
        new: Option<(&PendingMessage, Due)>,
    ) -> Result<Option<PendingMessage>> {
        self.require_slot_of(tx)?;
        let (group, id) = (key.group(), key.id());
        self.shared.finish_undos(group, &[id]).await?;
        let watch = self.watch_command(&[self.shared.keys.pending(group, id)]);
        let find = self.shared.script_for(&script::FIND_TO_REPLACE, key);
        let (now, stored): (i64, Fields) = tx
            .connection
            .call(Some(watch), &find, "look up a pending message")
            .await?;
        let previous = match tx.pending.get(key) {
            Some(own) => own.clone(),
            None => message::read(group, &stored)?.filter(|stored| stored.state != PendingState::Leased),
        };
        if let Some((message, due)) = new {
            let parked = [(message, due.delay(from_ticks(now, MICROSECOND).unwrap_or(UNIX_EPOCH)))];
            self.check_size(&parked).await?;
            self.park_at_commit(tx, &parked);
        } else if previous.is_some() {
            let delete = self.shared.script_for(&script::SETTLE, key).arg("");
            tx.changes.push(delete.with_text().into());
            tx.pending.insert(key.clone(), None);
        }
        Ok(previous)
    }
}
