//! Deletes leased messages as part of the transaction that processes them.

use std::time::{Duration, UNIX_EPOCH};

use inbox_core::{ConsumerGroup, Lease, PendingMessage, PendingState, Result, from_ticks};

use super::PendingStore;
use super::message::{self, Fields};
use crate::schema::lua;
use crate::schema::record::{self, MICROSECOND};
use crate::transaction::RedisTx;

/// The error of a dead letter that the commit itself makes. The client replaces it if it receives the commit's reply.
const FAILED_COMMAND: &str = "a command failed during the commit, possibly inside a script that caught the error, and \
                              the reply was lost; Redis has run the other commands";

impl PendingStore {
    /// Makes `tx` delete the messages whose lease is valid, and returns their states.
    ///
    /// A `Running` message was already acked at the broker, so it must survive a failed command. The commit makes it a
    /// dead letter, and the client corrects that once it knows which commands failed. A `Leased` message is still at
    /// the broker, and its new record is marked as unfinished like any other.
    pub(crate) async fn settle(
        &self,
        tx: &mut RedisTx,
        group: &ConsumerGroup,
        leases: &[Lease],
    ) -> Result<Vec<Option<PendingState>>> {
        if leases.is_empty() {
            return Ok(Vec::new());
        }
        let find = self.db.script(lua!("find_leased"), group);
        let (now, found): (i64, Vec<(Option<String>, Fields)>) = self.watch(tx, group, leases, find).await?;
        let now = from_ticks(now, MICROSECOND).unwrap_or(UNIX_EPOCH);
        let error = format!("{FAILED_COMMAND}; {}", PendingMessage::CHECK_EFFECTS);
        let settle = self.db.script(lua!(shared "own_errors", "unfinished", "settle"), group);
        let mut settle = settle.arg((&self.db.keys.probe, error, PendingMessage::EFFECTS_NOTE));
        let mut finish = self.db.script(lua!("unfinished", "finish_settle"), group);
        let mut undos = Vec::new();
        let mut states = Vec::with_capacity(leases.len());
        for (record, fields) in found {
            let pending = message::read_if_found(group, &fields)?;
            states.push(pending.as_ref().map(|pending| pending.state));
            let Some(pending) = pending else { continue };
            tx.pending.insert(pending.key(), None);
            let (id, token) = (pending.message.id.to_string(), pending.message.token);
            let mut new_record = String::new();
            if pending.state == PendingState::Running {
                new_record.extend(record.map(|record| record::with_time(&record, now)));
                let undo = self.db.script_for(lua!("unfinished", "undo_settle"), &pending.key());
                let undo = undo.arg((token, &new_record, PendingMessage::EFFECTS_NOTE));
                let undo = message::write(undo, &pending, Duration::ZERO, Some(pending.created_at));
                undos.push((pending.key(), undo));
                finish = finish.arg((&id, token, &new_record));
            }
            settle = settle.arg((id, new_record));
        }
        if states.iter().any(Option::is_some) {
            tx.settle(settle.with_text(), undos, finish);
        }
        Ok(states)
    }
}
