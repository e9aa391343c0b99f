//! Claims messages, and stores their answers.

use std::time::SystemTime;

use inbox_core::{
    Checkpoints, Claim, ConsumerGroup, Delivery, Error, ErrorKind, InboxStore, Key, MessageId, Result, async_trait,
};
use redis::{Cmd, Value as Reply, cmd};

use crate::connection::pipeline;
use crate::record;
use crate::store::RedisInbox;
use crate::tx::{NewRecord, RedisTx};

/// The maximum number of messages that a transaction can claim.
///
/// The time that `WATCH` takes grows with the square of the number of keys, and blocks the whole server: 9 ms for 1,000
/// keys, 230 ms for 5,000, 3.5 s for 20,000 (measured with Redis 7.0).
pub(crate) const MAX_CLAIMS: usize = 1_000;

impl RedisInbox {
    async fn claim(&self, tx: &mut RedisTx, group: &ConsumerGroup, deliveries: &[Delivery]) -> Result<Vec<Claim>> {
        if tx.records.len() + deliveries.len() > MAX_CLAIMS {
            let message = format!(
                "a Redis transaction can claim at most {MAX_CLAIMS} messages, because more would block the server; \
                 claim fewer, or use `Inbox::process_batch`, which splits the batch"
            );
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        let earlier = tx.records.len();
        if deliveries.is_empty() {
            return Ok(Vec::new());
        }
        let shared = &self.shared;
        let ids: Vec<MessageId> = deliveries.iter().map(Delivery::id).collect();
        shared.finish_undos(group, &ids).await?;
        let keys: Vec<String> = ids.iter().map(|id| shared.keys.record(group, *id)).collect();
        let old_keys = match self.schema.old_keys(shared).await? {
            Some(old) => ids.iter().map(|id| old.record(group, *id)).collect(),
            None => Vec::new(),
        };
        let (now, values) = self.watch_records(tx, &keys, &old_keys).await?;
        if values.iter().any(Option::is_some) {
            shared.confirm(&mut tx.connection).await?;
        }

        let now = record::at(now);
        let retention_millis = shared.retention_millis(group);
        let mut claims = Vec::with_capacity(keys.len());
        for ((key, value), delivery) in keys.into_iter().zip(values).zip(deliveries) {
            let own = tx.records[..earlier].iter().find(|record| record.key == key);
            if let Some(value) = value.as_ref().or(own.map(|record| &record.value)) {
                claims.push(Claim::Duplicate(record::read(&key, value)?));
                continue;
            }
            let value = record::with_fingerprint(&now, delivery.fingerprint());
            tx.records.push(NewRecord {
                key,
                value,
                retention_millis,
            });
            claims.push(Claim::New);
        }
        Ok(claims)
    }

    /// Watches the keys of records, and returns the server's time and the values. This takes one round trip. If
    /// `old_keys` is not empty, it has a second key for each record.
    ///
    /// The commands watch the keys before they read them. If another consumer writes a record after that, the commit
    /// fails.
    async fn watch_records(
        &self,
        tx: &mut RedisTx,
        keys: &[String],
        old_keys: &[String],
    ) -> Result<(SystemTime, Vec<Option<String>>)> {
        let mut read = with_keys("MGET", keys);
        read.arg(old_keys);
        let commands = pipeline([self.watch_command(keys), read, cmd("TIME")]);
        let (_, mut values, now): (Reply, Vec<Option<String>>, _) =
            tx.connection.send(&commands, "look up the message's record").await?;
        let old_values = values.split_off(keys.len());
        for (value, old_value) in values.iter_mut().zip(old_values) {
            *value = value.take().or(old_value);
        }
        Ok((record::time(now), values))
    }

    /// Returns the command that watches keys, among which are records that the commit will write.
    pub(crate) fn watch_command(&self, keys: &[String]) -> Cmd {
        let mut watch = with_keys("WATCH", keys);
        if self.shared.wait_for.is_some() || !self.shared.pool.is_single() {
            // Before the commit, the server can become a replica, load a full copy with the record, and become the
            // primary again. Redis reports this only to those who watch a key that already existed.
            watch.arg(&self.shared.keys.schema);
        }
        watch
    }
}

fn with_keys(name: &str, keys: &[String]) -> Cmd {
    let bytes = keys.len() * keys.first().map_or(0, String::len);
    let mut command = Cmd::with_capacity(1 + keys.len(), name.len() + bytes);
    command.arg(name).arg(keys);
    command
}

#[async_trait]
impl InboxStore for RedisInbox {
    type Tx = RedisTx;

    async fn try_claim(&self, tx: &mut RedisTx, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
        Ok(self.claim(tx, group, &[delivery]).await?.swap_remove(0))
    }

    async fn try_claim_batch(
        &self,
        tx: &mut RedisTx,
        group: &ConsumerGroup,
        deliveries: &[Delivery],
    ) -> Result<Vec<Claim>> {
        self.claim(tx, group, deliveries).await
    }

    async fn write_answer(&self, tx: &mut RedisTx, key: &Key, answer: &[u8]) -> Result<()> {
        let mut set = cmd("SET");
        set.arg(self.shared.keys.answer(key)).arg(answer);
        set.arg("PX").arg(self.shared.retention_millis(key.group()));
        tx.changes.push(set.into());
        Ok(())
    }

    async fn find_answer(&self, key: &Key) -> Result<Option<Vec<u8>>> {
        let mut connection = self.shared.connection().await?;
        let get = cmd("GET").arg(self.shared.keys.answer(key)).take();
        let answer: Option<Vec<u8>> = connection.run(&get, "look up an answer").await?;
        if answer.is_some() {
            self.shared.confirm(&mut connection).await?;
        }
        Ok(answer)
    }

    fn checkpoints(&self) -> Option<&dyn Checkpoints> {
        Some(self)
    }
}
