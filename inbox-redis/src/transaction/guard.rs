//! [`Guards`], the safeguards against treating a message as processed when its commit did not fully succeed. They undo
//! a commit in which a command failed, and wait until writes have reached the replicas.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use inbox_core::{ConsumerGroup, Error, Key, MessageId, Result};
use parking_lot::Mutex;
use redis::{Arg, Cmd, cmd};

use super::replicas::WaitFor;
use crate::connection::{Connection, Database, Purpose, pipeline};
use crate::schema::ScriptCall;

pub(crate) struct Guards {
    pub(crate) db: Arc<Database>,
    pub(crate) wait_for: Option<WaitFor>,
    /// The cleanup that is still to be done after failed commits, as one script call per message. Redis does not roll
    /// back when a command in a commit fails, so these scripts revert the inbox's own writes.
    pub(super) undos: Mutex<HashMap<Key, ScriptCall>>,
    /// Whether the server is known to accept `MULTI`. A server that rejects it would run a commit's commands
    /// individually, without atomicity.
    pub(super) supports_multi: AtomicBool,
}

impl Guards {
    pub(crate) fn new(db: Arc<Database>, wait_for: Option<WaitFor>) -> Self {
        Self {
            db,
            wait_for,
            undos: Mutex::default(),
            supports_multi: false.into(),
        }
    }

    /// Returns a dummy write to a scratch key that expires after one millisecond.
    pub(crate) fn probe(&self) -> Cmd {
        cmd("SET").arg(&self.db.keys.probe).arg("").arg("PX").arg(1).take()
    }

    /// Runs an empty transaction to check that the server accepts `MULTI`, and updates [`Self::supports_multi`].
    pub(crate) async fn check_multi_support(&self) -> Result<()> {
        let mut connection =
            Connection::open_limited(&self.db.pool, &self.db.pool.requests, Purpose::Transaction).await?;
        let empty = pipeline([cmd("MULTI"), cmd("EXEC")]);
        let result: Result<()> = connection.send(&empty, "run a transaction").await;
        self.supports_multi.store(result.is_ok(), Ordering::Relaxed);
        result.inspect(|()| connection.unbind())
    }

    /// Waits until all data that `connection` has read or written has reached the replicas or disks that [`WaitFor`]
    /// requires. Does nothing if the store has no `WaitFor` setting.
    pub(crate) async fn confirm(&self, connection: &mut Connection) -> Result<()> {
        match self.wait_for {
            // `WAIT` only covers writes up to this connection's last one, but we may have read a later write of another
            // client. Send a dummy write first, so that `WAIT` covers everything we have read.
            Some(wait_for) => Box::pin(wait_for.wait(connection, Some(self.probe()))).await,
            None => Ok(()),
        }
    }

    /// Finishes any outstanding cleanup for these messages. Cleanup is outstanding if a command in an earlier commit
    /// failed, and the inbox's writes from that commit have not been [reverted](Self::undos) yet.
    pub(crate) async fn finish_undos(&self, group: &ConsumerGroup, ids: &[MessageId]) -> Result<()> {
        if self.undos.lock().is_empty() {
            return Ok(());
        }
        let keys: Vec<Key> = ids.iter().map(|id| Key::new(group.clone(), *id)).collect();
        Box::pin(self.undo(&keys)).await
    }

    pub(crate) async fn undo(&self, keys: &[Key]) -> Result<()> {
        let mut connection = self.db.connection().await?;
        let mut undone = Vec::new();
        for key in keys {
            let Some(undo) = self.undos.lock().get(key).cloned() else {
                continue;
            };
            let () = connection.call(None, &undo, "undo a failed attempt").await?;
            undone.push(key);
        }
        if !undone.is_empty() {
            self.confirm(&mut connection).await?;
            self.undos.lock().retain(|key, _| !undone.contains(&key));
        }
        Ok(())
    }

    /// Returns the `WATCH` command for `keys`, which include records that the commit will write.
    pub(crate) fn watch_command(&self, keys: &[String]) -> Cmd {
        let mut watch = with_keys("WATCH", keys);
        if self.wait_for.is_some() || !self.db.pool.locator.is_single() {
            // With replicas, watching a record that does not exist yet is not enough:
            //
            // 1. Before we commit, the server is demoted, and another consumer writes the record on the new primary.
            // 2. Our server receives the record in a full resync, and is promoted again.
            // 3. Our commit succeeds, because a resync only aborts transactions that watch a previously existing key.
            //
            // We therefore also watch the schema key, which exists once `setup` has run.
            watch.arg(&self.db.keys.schema);
        }
        watch
    }
}

pub(crate) fn with_keys(name: &str, keys: &[String]) -> Cmd {
    let bytes = keys.len() * keys.first().map_or(0, String::len);
    let mut command = Cmd::with_capacity(1 + keys.len(), name.len() + bytes);
    command.arg(name).arg(keys);
    command
}

/// Returns an error for commands that end the transaction or switch to another database.
pub(super) fn check_allowed(command: &Cmd) -> Result<()> {
    const FORBIDDEN: [&str; 7] = ["MULTI", "EXEC", "DISCARD", "UNWATCH", "RESET", "SELECT", "QUIT"];
    let Some(Arg::Simple(name)) = command.args_iter().next() else {
        return Ok(());
    };
    let is_name = |forbidden: &&str| name.eq_ignore_ascii_case(forbidden.as_bytes());
    if FORBIDDEN.iter().any(is_name) {
        let why = "a handler must not end the transaction or switch to another database";
        return Err(Error::invalid("command", &String::from_utf8_lossy(name), why));
    }
    Ok(())
}
