//! [`Shared`], what the clones of a store and their transactions have in common.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use inbox_core::{ConsumerGroup, Key, MessageId, Result};
use parking_lot::{Mutex, RwLock};
use redis::{Cmd, FromRedisValue, cmd};

use crate::connection::{Connection, Pool, Purpose, pipeline};
use crate::durability::WaitFor;
use crate::eviction::EvictionWatch;
use crate::keys::Keys;
use crate::listen::Subscriber;
use crate::script::{Call, Script};

pub(crate) struct Shared {
    pub(crate) pool: Arc<Pool>,
    pub(crate) keys: Keys,
    pub(crate) wait_for: Option<WaitFor>,
    /// The retention of the builder.
    pub(crate) retention: Duration,
    /// The retentions that consumers have asked for. None is shorter than that of the builder.
    pub(crate) group_retentions: RwLock<HashMap<ConsumerGroup, Duration>>,
    /// What must still be undone because one of the handler's commands failed in a commit.
    pub(crate) undos: Mutex<HashMap<Key, Call>>,
    /// Whether the server is known to accept `MULTI`. If it does not, it runs the commands of a commit one by one.
    pub(crate) has_transactions: AtomicBool,
    pub(crate) evictions: EvictionWatch,
    /// Locked while it connects, so that listeners that start together share one connection.
    pub(crate) subscriber: tokio::sync::Mutex<Weak<Subscriber>>,
}

impl Shared {
    /// Returns a connection for commands outside of a transaction.
    pub(crate) async fn connection(&self) -> Result<Connection> {
        Connection::open(&self.pool, Purpose::Commands).await
    }

    /// Runs one command outside of a transaction.
    pub(crate) async fn run<T: FromRedisValue>(&self, command: &Cmd, what: &str) -> Result<T> {
        self.connection().await?.run(command, what).await
    }

    /// Runs one script outside of a transaction.
    pub(crate) async fn call<T: FromRedisValue>(&self, call: &Call, what: &str) -> Result<T> {
        self.connection().await?.call(None, call, what).await
    }

    /// Starts a call with the arguments that all scripts have.
    pub(crate) fn script(&self, script: &'static Script, group: &ConsumerGroup) -> Call {
        Call::new(script, &self.keys.absent).arg((&self.keys.prefix, group.as_str(), self.retention_millis(group)))
    }

    /// Starts a call of a script for one message.
    pub(crate) fn script_for(&self, script: &'static Script, key: &Key) -> Call {
        self.script(script, key.group()).arg(key.id().to_string())
    }

    pub(crate) fn retention_millis(&self, group: &ConsumerGroup) -> u64 {
        let retention = self.group_retentions.read().get(group).copied();
        u64::try_from(retention.unwrap_or(self.retention).as_millis()).unwrap_or(u64::MAX)
    }

    /// Returns a write that leaves nothing behind.
    pub(crate) fn probe(&self) -> Cmd {
        cmd("SET").arg(&self.keys.probe).arg("").arg("PX").arg(1).take()
    }

    /// Runs an empty transaction, to find out whether the store [has them](Self::has_transactions).
    pub(crate) async fn try_transaction(&self) -> Result<()> {
        let mut connection = Connection::open(&self.pool, Purpose::Transaction).await?;
        let empty = pipeline([cmd("MULTI"), cmd("EXEC")]);
        let result: Result<()> = connection.send(&empty, "run a transaction").await;
        self.has_transactions.store(result.is_ok(), Ordering::Relaxed);
        result.inspect(|()| connection.unbind())
    }

    /// Asks the server about evictions, if that is due. It never fails: `check` reports a user who may not ask, and the caller's
    /// next command an outage.
    pub(crate) async fn watch_evictions(&self) {
        if self.evictions.take_turn()
            && let Ok(info) = Box::pin(self.run(&cmd("INFO"), "look for evictions")).await
        {
            self.evictions.look(&info, &self.keys.prefix);
        }
    }

    /// Waits until everything that a connection has read or written is as durable as a commit.
    pub(crate) async fn confirm(&self, connection: &mut Connection) -> Result<()> {
        match self.wait_for {
            // `WAIT` only covers what came before the connection's own last write.
            Some(wait_for) => Box::pin(wait_for.wait(connection, Some(self.probe()))).await,
            None => Ok(()),
        }
    }

    /// Runs the [undos](Self::undos) of these messages, if they have any.
    pub(crate) async fn finish_undos(&self, group: &ConsumerGroup, ids: &[MessageId]) -> Result<()> {
        if self.undos.lock().is_empty() {
            return Ok(());
        }
        let keys: Vec<Key> = ids.iter().map(|id| Key::new(group.clone(), *id)).collect();
        Box::pin(self.undo(&keys)).await
    }

    pub(crate) async fn undo(&self, keys: &[Key]) -> Result<()> {
        let mut connection = self.connection().await?;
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
}
