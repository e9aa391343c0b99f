//! Stores how a message ended, as the answer of its record.

use inbox_core::Key;
use redis::cmd;

use super::PendingStore;
use crate::transaction::RedisTx;

impl PendingStore {
    /// Makes `tx` store `outcome` on commit, if the message then has a record.
    ///
    /// This needs no undo. A failed commit deletes the answers of the messages that it has claimed or settled, and does
    /// not revert a cancellation.
    pub(crate) fn write_outcome_at_commit(&self, tx: &mut RedisTx, key: &Key, outcome: &[u8]) {
        let (keys, group, id) = (&self.db.keys, key.group(), key.id());
        let mut write = cmd("EVAL");
        write.arg((include_str!("lua/outcome.lua"), 3));
        write.arg((keys.record(group, id), keys.answer(key), keys.pending(group, id)));
        write.arg(outcome).arg(self.db.retention_millis(group));
        tx.change_before_settle(key, write, Vec::new());
    }
}
