//! Effects in Redis: one list per shard and group.

use inbox::redis::redis::cmd;
use inbox::redis::{RedisInbox, RedisTx};
use inbox::{BoxError, Transactions};

use super::{Ledger, Settings};
use crate::early_end::{Statement, Tolerance};
use crate::workload::{Effect, Event, Group};

impl Ledger for RedisInbox {
    const PURGES: bool = false;

    async fn open_shards(url: &str, settings: Option<Settings>) -> Result<Vec<Self>, BoxError> {
        let count = if url.starts_with("redis+cluster:") { 3 } else { 1 };
        let mut builder = Self::builder().prefix("{fault}:inbox");
        if let Some(retention) = settings.and_then(|settings| settings.retention) {
            builder = builder.retention(retention);
        }
        let shards = builder.connect_shards(&url.parse()?, count).await?;
        Ok(shards.stores().to_vec())
    }

    async fn create_tables(&self) -> Result<(), BoxError> {
        Ok(())
    }

    async fn increment(tx: &mut RedisTx, counter: u16) -> Result<(), BoxError> {
        let key = tx.tagged(&format!("counter:{counter}"));
        tx.watch(&key).await?;
        tx.pipe().incr(key, 1);
        Ok(())
    }

    async fn append(tx: &mut RedisTx, group: Group, event: Event) -> Result<(), BoxError> {
        let key = tx.tagged(group.name());
        tx.pipe().rpush(key, &[event.number, event.invoice]);
        Ok(())
    }

    async fn effects(&self, group: Group) -> Result<Vec<Effect>, BoxError> {
        let key = self.tagged(group.name());
        Ok(self.begin().await?.query(cmd("LRANGE").arg(key).arg(0).arg(-1)).await?)
    }

    async fn age_records(&self, _: Group) -> Result<(), BoxError> {
        Err("records expire by themselves".into())
    }

    fn tolerance(_: Settings) -> Option<Tolerance> {
        None
    }

    async fn end_early(_: &mut RedisTx, _: Statement) -> Result<(), BoxError> {
        Err("a handler only queues its commands".into())
    }

    fn key_in_slot(&self) -> Option<String> {
        Some(self.tagged("slot"))
    }
}
