//! [`Guards`], which keeps a message from counting as processed after a partly failed or unreplicated commit.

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
    /// Outstanding script calls, by message, that revert the inbox's writes from a commit in which a command failed.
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

    /// Waits until everything that `connection` has read or written meets the store's [`WaitFor`] requirement, if any.
    pub(crate) async fn confirm(&self, connection: &mut Connection) -> Result<()> {
        match self.wait_for {
            // `WAIT` only covers data up to the connection's own last write, so send a dummy write first.
            Some(wait_for) => Box::pin(wait_for.wait(connection, Some(self.probe()))).await,
            None => Ok(()),
        }
    }

    /// Runs any [undos](Self::undos) that a partly failed commit left outstanding for these messages.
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
            // Before we commit, the server could be demoted, receive the record in a full resync, and be promoted
            // again. A resync only aborts transactions that watch a key that already existed, and a new record's key
            // does not, so also watch the schema key.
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
