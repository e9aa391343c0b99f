//! [`ErrorWatch`], which marks a commit's records as unfinished inside its own `EXEC` if a command fails.

use inbox_core::Key;
use redis::{Cmd, Pipeline, cmd};

use super::RedisTx;
use crate::connection::pipeline;
use crate::schema::ScriptCall;

const COUNT_ERRORS: &str = concat!(
    include_str!("../schema/lua/own_errors.lua"),
    include_str!("lua/count_errors.lua")
);
const MARK_ON_ERROR: &str = concat!(
    include_str!("../schema/lua/own_errors.lua"),
    include_str!("lua/mark_on_error.lua")
);

/// Two scripts that enclose the commands of a commit, and compare the server's error counts.
///
/// Only the client sees the replies of an `EXEC`. If it exits or loses its connection first, it cannot undo a failed
/// commit, and the messages would count as processed. No other client's command runs during an `EXEC`, so a changed count
/// belongs to this commit. `settle.lua` makes the same comparison for dequeued messages.
///
/// The scripts do nothing without `INFO`, so a service starts without it only if it accepts that risk.
pub(super) struct ErrorWatch {
    scratch: String,
    /// The keys of the claimed messages' records, followed by the keys of `answers`.
    keys: Vec<String>,
    answers: Vec<ReplacedAnswer>,
}

/// An answer that the commit replaces. An earlier transaction wrote its record.
pub(super) struct ReplacedAnswer {
    pub(super) key: Key,
    pub(super) previous: Vec<u8>,
    pub(super) new: Vec<u8>,
}

impl ErrorWatch {
    /// Returns `None` if the commit has no handler's commands that could fail, or nothing to mark or restore.
    pub(super) fn of(tx: &mut RedisTx) -> Option<Self> {
        if tx.effects.is_empty() {
            return None;
        }
        let mut answers = std::mem::take(&mut tx.replaced_answers);
        // A change to a pending message can write or delete the answer too.
        answers.retain(|answer| !tx.pending.contains_key(&answer.key));
        let names = &tx.guards.db.keys;
        let is_claimed =
            |record: &&String| tx.pending.is_empty() || names.parse_record(record).is_some_and(|key| !tx.parks(&key));
        let records = tx.records.iter().map(|record| &record.key);
        let mut keys: Vec<String> = records.filter(is_claimed).cloned().collect();
        keys.extend(answers.iter().map(|answer| names.answer(&answer.key)));
        if keys.is_empty() && tx.changes.iter().any(|change| change.finish.is_some()) {
            // Only `settle.lua` needs the counts, but the scripts must still declare a key in the store's hash slot.
            keys.push(names.absent.clone());
        }
        (!keys.is_empty()).then(|| Self {
            scratch: names.probe.clone(),
            keys,
            answers,
        })
    }

    pub(super) fn start(&self) -> Cmd {
        let mut start = eval(COUNT_ERRORS, &self.keys[..1]);
        start.arg(&self.scratch);
        start
    }

    /// Returns the commit's last command. It replies with 1 if it has marked the records and restored the answers.
    pub(super) fn end(&self) -> Cmd {
        let mut end = eval(MARK_ON_ERROR, &self.keys);
        end.arg(&self.scratch);
        for answer in &self.answers {
            end.arg(&answer.previous);
        }
        end
    }

    /// Returns the commands that complete a commit which was marked although no command has failed. The counts also
    /// include errors that a handler's script has caught.
    ///
    /// If these commands never reach the server, the result is that of a lost reply: the messages stay unfinished or
    /// dead, and only an operator can make them run again.
    pub(super) fn unmark(&self, tx: &RedisTx) -> Pipeline {
        let mut unmark = eval(include_str!("lua/unmark.lua"), &self.keys);
        for answer in &self.answers {
            unmark.arg(&answer.previous).arg(&answer.new);
        }
        let finishes = tx.changes.iter().filter_map(|change| change.finish.as_ref());
        pipeline(finishes.map(ScriptCall::with_text).chain([unmark]))
    }
}

/// These scripts go without `common.lua`, because nearly every commit sends their text.
fn eval(script: &str, keys: &[String]) -> Cmd {
    cmd("EVAL").arg(script).arg(keys.len()).arg(keys).take()
}
