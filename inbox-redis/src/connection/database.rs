//! [`Database`], which runs commands and scripts on the keys of one store.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::{ConsumerGroup, Key, Result};
use parking_lot::{Mutex, RwLock};
use redis::{Cmd, FromRedisValue, cmd};

use super::eviction::EvictionMonitor;
use super::{Connection, Pool, Purpose};
use crate::schema::{Keys, OldKeys, Script, ScriptCall};

pub(crate) struct Database {
    pub(crate) pool: Arc<Pool>,
    pub(crate) keys: Keys,
    /// Builds the key names that this store had in schema version 1, whose key layout was different. `None` if that
    /// layout cannot express the store's key prefix, in which case no version 1 keys exist.
    pub(crate) v1_keys: Option<OldKeys>,
    /// Whether lookups must also read schema version 1 keys. `None` until the stored version has been validated.
    pub(crate) record_lookup: Mutex<Option<RecordLookup>>,
    /// The retention that the builder sets for all groups.
    pub(crate) retention: Option<Duration>,
    /// The retentions that consumers and background purges have set for their groups. Never shorter than `retention`.
    group_retentions: RwLock<HashMap<ConsumerGroup, Duration>>,
    evictions: Mutex<EvictionMonitor>,
}

/// Which keys a record lookup reads: only the current key, or also the key from schema version 1.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecordLookup {
    CurrentKey,
    BothKeys,
}

impl Database {
    pub(crate) fn new(pool: Pool, keys: Keys, retention: Option<Duration>) -> Self {
        Self {
            pool: Arc::new(pool),
            v1_keys: OldKeys::of(&keys.prefix),
            keys,
            record_lookup: Mutex::default(),
            retention,
            group_retentions: RwLock::default(),
            evictions: Mutex::default(),
        }
    }

    /// Returns a connection for commands outside of a transaction.
    pub(crate) async fn connection(&self) -> Result<Connection> {
        Connection::open_limited(&self.pool, &self.pool.requests, Purpose::Commands).await
    }

    /// Runs one command outside of a transaction.
    pub(crate) async fn run<T: FromRedisValue>(&self, command: &Cmd, what: &str) -> Result<T> {
        self.connection().await?.run(command, what).await
    }

    /// Runs one script outside of a transaction.
    pub(crate) async fn call<T: FromRedisValue>(&self, call: &ScriptCall, what: &str) -> Result<T> {
        self.connection().await?.call(None, call, what).await
    }

    /// Starts building a script call, with the arguments common to all scripts: prefix, group and retention.
    pub(crate) fn script(&self, script: &'static Script, group: &ConsumerGroup) -> ScriptCall {
        let call = ScriptCall::new(script, &self.keys.absent).arg((&self.keys.prefix, group.as_str()));
        match self.retention_millis(group) {
            Some(millis) => call.arg(millis),
            None => call.arg(""),
        }
    }

    /// Starts building a script call for one message: the common arguments, followed by the message id.
    pub(crate) fn script_for(&self, script: &'static Script, key: &Key) -> ScriptCall {
        self.script(script, key.group()).arg(key.id().to_string())
    }

    /// Raises the retention of the group's future records to at least `retention`, and returns the result.
    pub(crate) fn raise_retention(&self, group: &ConsumerGroup, retention: Duration) -> Duration {
        let mut retentions = self.group_retentions.write();
        let current = retentions
            .entry(group.clone())
            .or_insert(self.retention.unwrap_or_default());
        *current = retention.max(*current);
        *current
    }

    /// Returns the TTL of the group's new records, or `None` if they do not expire.
    pub(crate) fn retention_of(&self, group: &ConsumerGroup) -> Option<Duration> {
        self.group_retentions.read().get(group).copied().or(self.retention)
    }

    /// Returns whether the records of any group get a TTL.
    pub(crate) fn has_ttls(&self) -> bool {
        self.retention.is_some() || !self.group_retentions.read().is_empty()
    }

    pub(crate) fn retention_millis(&self, group: &ConsumerGroup) -> Option<u64> {
        let retention = self.retention_of(group)?;
        Some(u64::try_from(retention.as_millis()).unwrap_or(u64::MAX))
    }

    /// Runs `INFO` to check whether Redis has evicted keys, and logs any evictions. Does nothing until the next poll is
    /// due.
    ///
    /// Errors are ignored, because they surface elsewhere. The health check (`Upkeep::check`) reports a missing `INFO`
    /// permission, and an outage also fails the caller's next command.
    pub(crate) async fn poll_evictions(&self) {
        let is_due = self.evictions.lock().try_start_poll();
        if is_due && let Ok(info) = Box::pin(self.run(&cmd("INFO"), "look for evictions")).await {
            self.evictions.lock().observe(&info, &self.keys.prefix, self.has_ttls());
        }
    }

    /// Reads server settings with `CONFIG GET`. Returns an empty map if the server rejects the command, as managed
    /// services often do.
    pub(crate) async fn settings(&self, names: &[&str]) -> Result<HashMap<String, String>> {
        match self.run(cmd("CONFIG").arg("GET").arg(names), "read settings").await {
            Err(error) if !error.is_retryable() => Ok(HashMap::new()),
            settings => settings,
        }
    }
}
