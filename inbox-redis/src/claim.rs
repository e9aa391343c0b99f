//! Claims messages, and stores their answers.

use std::time::SystemTime;

use inbox_core::{Claim, ConsumerGroup, Delivery, Error, ErrorKind, Key, MessageId, Result};
use redis::{Cmd, Value as Reply, cmd};

use crate::connection::{Database, pipeline};
use crate::schema::record;
use crate::transaction::{Guards, NewRecord, RedisTx, with_keys};

/// The maximum number of messages that a transaction can claim.
///
/// `WATCH` takes quadratic time in the number of keys, and blocks the whole server while it runs: 9 ms for 1,000 keys,
/// 230 ms for 5,000, 3.5 s for 20,000 (measured with Redis 7.0).
pub(crate) const MAX_CLAIMS: usize = 1_000;

pub(crate) async fn claim(
    guards: &Guards,
    tx: &mut RedisTx,
    group: &ConsumerGroup,
    deliveries: &[Delivery],
) -> Result<Vec<Claim>> {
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
    let db = &guards.db;
    let ids: Vec<MessageId> = deliveries.iter().map(Delivery::id).collect();
    guards.finish_undos(group, &ids).await?;
    let keys: Vec<String> = ids.iter().map(|id| db.keys.record(group, *id)).collect();
    let old_keys = match db.old_keys().await? {
        Some(old) => ids.iter().map(|id| old.record(group, *id)).collect(),
        None => Vec::new(),
    };
    let (now, values) = watch_records(guards, tx, &keys, &old_keys).await?;
    if values.iter().any(Option::is_some) {
        guards.confirm(&mut tx.connection).await?;
    }

    let now = record::at(now);
    let retention_millis = db.retention_millis(group);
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

/// Watches and reads the record keys in one round trip, and returns the server time and each record's value.
///
/// `WATCH` is sent before the read, so the commit fails if another consumer writes a record after we saw it missing.
/// `old_keys` is either empty or holds each record's schema version 1 key, which is read as a fallback.
async fn watch_records(
    guards: &Guards,
    tx: &mut RedisTx,
    keys: &[String],
    old_keys: &[String],
) -> Result<(SystemTime, Vec<Option<String>>)> {
    let mut read = with_keys("MGET", keys);
    read.arg(old_keys);
    let commands = pipeline([guards.watch_command(keys), read, cmd("TIME")]);
    let (_, mut values, now): (Reply, Vec<Option<String>>, _) =
        tx.connection.send(&commands, "look up the message's record").await?;
    let old_values = values.split_off(keys.len());
    for (value, old_value) in values.iter_mut().zip(old_values) {
        *value = value.take().or(old_value);
    }
    Ok((record::time(now), values))
}

pub(crate) async fn write_answer(db: &Database, tx: &mut RedisTx, key: &Key, answer: &[u8]) -> Result<()> {
    let mut set = Cmd::set(db.keys.answer(key), answer);
    set.arg(db.retention_millis(key.group()).map(|millis| ("PX", millis)));
    tx.change_answer(set, key, answer).await
}

pub(crate) async fn find_answer(guards: &Guards, key: &Key) -> Result<Option<Vec<u8>>> {
    let mut connection = guards.db.connection().await?;
    let get = Cmd::get(guards.db.keys.answer(key));
    let answer: Option<Vec<u8>> = connection.run(&get, "look up an answer").await?;
    if answer.is_some() {
        guards.confirm(&mut connection).await?;
    }
    Ok(answer)
}
