//! Keeps checkpoints in the hash slot of the records.
//!
//! The string `inbox:checkpoint:NAME:GROUP` contains a row, and the sorted set `inbox:checkpoints:GROUP` the names. Neither
//! expires. One hash would need commands that the store does not use otherwise, and that a user may therefore lack.

use std::time::SystemTime;

use inbox_core::store::internal::Consequence;
use inbox_core::{CheckpointRows, CheckpointSwap, Checkpoints, ConsumerGroup, Health, Key, Result, async_trait};
use redis::RedisError;

use crate::error::NO_TIMELINE_REMEDY;
use crate::store::RedisInbox;
use crate::{record, script, statistics};

#[async_trait]
impl Checkpoints for RedisInbox {
    /// Needs the command `INFO`, which alone tells that a server has restarted or was replaced.
    async fn read_checkpoints(&self, group: &ConsumerGroup, prefix: &str) -> Result<CheckpointRows> {
        let read = self.shared.script(&script::CHECKPOINTS, group).arg(("read", prefix));
        let (now, timeline, rows): (_, String, Vec<(String, String)>) =
            self.shared.call(&read, "read the checkpoints").await?;
        self.shared.pool.note_timeline(&timeline);
        // An idle consumer begins no transactions, but keeps reading these rows.
        self.shared.watch_evictions().await;
        Ok(CheckpointRows::new(rows, record::time(now), timeline))
    }

    async fn swap_checkpoint(&self, group: &ConsumerGroup, swap: CheckpointSwap<'_>) -> Result<bool> {
        let [expected, new] = [swap.expected, swap.new].map(Option::unwrap_or_default);
        let call = self.shared.script(&script::CHECKPOINTS, group);
        let call = call.arg(("swap", swap.name, swap.timeline, expected, new));
        self.shared.call(&call, "write a checkpoint").await
    }

    async fn redate_record(&self, key: &Key, expected: SystemTime, new: SystemTime) -> Result<Option<SystemTime>> {
        let call = self.shared.script(&script::CHECKPOINTS, key.group());
        let call = call.arg(("redate", key.id().to_string(), record::at(expected), record::at(new)));
        let is_changed: bool = self.shared.call(&call, "change the time of a record").await?;
        Ok(is_changed.then_some(new))
    }

    /// Scans at most 200,000 keys of the database, for at most five seconds.
    async fn has_processed_messages(&self, group: &ConsumerGroup) -> Result<bool> {
        statistics::finds_processed(&self.shared, group).await
    }
}

impl RedisInbox {
    /// Warns if consumers cannot keep checkpoints. Changes nothing, because no server has the timeline of its swap.
    pub(crate) async fn check_checkpoints(&self, health: &mut Health) -> Result<()> {
        const NAME: &str = "check";
        let group = ConsumerGroup::new("check")?;
        let tried = async {
            let mut read = self.read_checkpoints(&group, NAME).await?;
            read.timeline.clear();
            self.swap_checkpoint(&group, read.swap(NAME, Some("{}"))).await
        };
        match tried.await {
            Err(error) if !error.is_retryable() => {
                let reply = error.downcast_ref::<RedisError>();
                let cause = reply.map_or_else(|| error.to_string(), ToString::to_string);
                let remedy = match reply.and_then(RedisError::code) {
                    Some("NOPERM") => format!(
                        "allow this user to run INFO, and to read and write all keys that start with `{}:`",
                        self.shared.keys.prefix
                    ),
                    _ => NO_TIMELINE_REMEDY.into(),
                };
                health.warning(format!("{}: {cause}", Consequence::NoCheckpoints), remedy);
                Ok(())
            }
            tried => tried.map(drop),
        }
    }
}
