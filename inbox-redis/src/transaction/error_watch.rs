//! [`ErrorWatch`], which marks a commit's records as unfinished inside its own `EXEC` if a command fails.

use redis::{Cmd, cmd};

use super::RedisTx;

/// Two scripts that enclose the commands of a commit, and compare the server's error counts.
///
/// Only the client sees the replies of an `EXEC`. If it exits or loses its connection first, it cannot undo a failed
/// commit, and the messages would count as processed. No other client runs during an `EXEC`, so a changed count belongs
/// to this commit. The scripts do nothing for a user who may not run `INFO`.
pub(super) struct ErrorWatch {
    scratch: String,
    /// The keys of the claimed messages' records.
    records: Vec<String>,
}

impl ErrorWatch {
    /// Returns `None` if the commit has no handler's commands that could fail, or no record to mark.
    pub(super) fn of(tx: &RedisTx) -> Option<Self> {
        if tx.effects.is_empty() {
            return None;
        }
        let keys = &tx.guards.db.keys;
        let is_claimed =
            |record: &&String| tx.pending.is_empty() || keys.parse_record(record).is_some_and(|key| !tx.parks(&key));
        let records = tx.records.iter().map(|record| &record.key);
        let records: Vec<String> = records.filter(is_claimed).cloned().collect();
        (!records.is_empty()).then(|| Self {
            scratch: keys.probe.clone(),
            records,
        })
    }

    pub(super) fn start(&self) -> Cmd {
        self.call(include_str!("lua/count_errors.lua"), &self.records[..1])
    }

    /// Returns the commit's last command, whose reply is nil unless it has marked the records.
    pub(super) fn end(&self) -> Cmd {
        self.call(include_str!("lua/mark_on_error.lua"), &self.records)
    }

    /// Returns the command that removes the marks. The counts also include errors that a handler's script has caught.
    pub(super) fn unmark(&self) -> Cmd {
        self.call(include_str!("lua/unmark.lua"), &self.records)
    }

    /// These scripts go without `common.lua`, because nearly every commit sends their text.
    fn call(&self, script: &str, keys: &[String]) -> Cmd {
        cmd("EVAL")
            .arg(script)
            .arg(keys.len())
            .arg(keys)
            .arg(&self.scratch)
            .take()
    }
}
