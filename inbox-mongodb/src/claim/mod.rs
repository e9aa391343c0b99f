//! Claims messages by inserting their deduplication records.
//!
//! Claims rely on the unique `_id` index: if a concurrent transaction has written the same `_id`, the server aborts
//! ours with a write conflict.
//!
//! We cannot simply insert the record and catch the duplicate key error, because that error aborts the transaction too.
//! We upsert instead, or read before we insert.

pub(crate) mod by_age;
mod duplicates;
mod too_large;

use std::collections::HashSet;

use inbox_core::store::internal::only;
use inbox_core::{Claim, ConsumerGroup, Delivery, Key, MessageId, Result};
use mongodb::bson::{DateTime, doc};
use serde::Deserialize;

use crate::error::During;
use crate::schema::BY_ID;
use crate::schema::record::{self, IDS_PER_COMMAND, StoredKey, StoredRecord, binary};
use crate::transaction::TxOps;

const ACTION: &str = "claim a message";

#[derive(Deserialize)]
struct Existing {
    now: DateTime,
    records: Vec<StoredRecord>,
}

impl TxOps<'_, '_> {
    /// Claims a batch of messages, whose ids must be distinct.
    pub(crate) async fn claim(&mut self, group: &ConsumerGroup, deliveries: &[Delivery]) -> Result<Vec<Claim>> {
        let mut claims = Vec::with_capacity(deliveries.len());
        for chunk in deliveries.chunks(IDS_PER_COMMAND) {
            let existing = match *chunk {
                [delivery] => self.upsert(group, delivery).await?,
                _ => self.insert_missing(group, chunk).await?,
            };
            let mut duplicates = self.confirm_duplicates(group, &existing).await?;
            for delivery in chunk {
                let claim = duplicates.remove(&delivery.id()).unwrap_or(Claim::New);
                if claim.is_new() {
                    self.track_written(group, delivery.id());
                    self.track_claimed(group, delivery.id());
                }
                claims.push(claim);
            }
        }
        Ok(claims)
    }

    /// Claims one message in a single round trip. If the record already exists, leaves it unchanged and returns its id.
    async fn upsert(&mut self, group: &ConsumerGroup, delivery: Delivery) -> Result<Vec<MessageId>> {
        let mut new = doc! { "_id": "$_id", "at": "$$NOW", "by": self.stamp().0 };
        if let Some(fingerprint) = delivery.fingerprint() {
            new.insert("fingerprint", binary(fingerprint.as_bytes()));
        }
        // Use an update pipeline, because `$setOnInsert` cannot use the server's clock (`$$NOW`).
        let pipeline = vec![doc! { "$replaceWith": { "$cond": ["$at", "$$ROOT", new] } }];
        let filter = record::id_filter(&Key::new(group.clone(), delivery.id()));
        let upsert = self.conn.records.update_one(filter, pipeline).upsert(true);
        let result = upsert.session(&mut *self.session).await.during(ACTION)?;
        Ok(Vec::from_iter(result.upserted_id.is_none().then_some(delivery.id())))
    }

    /// Claims a batch with one read and one bulk insert, which is much cheaper for the server than an upsert per
    /// message. Returns the ids that already have a record.
    async fn insert_missing(&mut self, group: &ConsumerGroup, deliveries: &[Delivery]) -> Result<Vec<MessageId>> {
        let records = &self.conn.records;
        let ids: Vec<MessageId> = deliveries.iter().map(Delivery::id).collect();
        let pipeline = vec![
            doc! { "$match": record::records_filter(group, &ids) },
            // `$facet` outputs one document even if nothing matches, so we always get the server's time.
            doc! { "$facet": { "records": [{ "$project": { "_id": 1 } }] } },
            doc! { "$set": { "now": "$$NOW" } },
        ];
        let Existing { now, records: existing } = only(self.read(records, BY_ID, pipeline).await.during(ACTION)?)?;
        let existing: HashSet<MessageId> = existing.iter().map(StoredRecord::id).collect();

        let stamp = self.stamp();
        let new = deliveries.iter().filter(|delivery| !existing.contains(&delivery.id()));
        let new: Vec<StoredRecord> = new
            .map(|delivery| StoredRecord {
                key: StoredKey::new(group, delivery.id()),
                at: Some(now),
                by: Some(stamp),
                fingerprint: delivery.fingerprint().map(|fingerprint| binary(fingerprint.as_bytes())),
                unfinished: false,
            })
            .collect();
        if !new.is_empty() {
            let records = records.clone_with_type::<StoredRecord>();
            // With `ordered(false)`, `mongos` sends the inserts to all shards in parallel.
            let insert = records.insert_many(&new).ordered(false);
            insert.session(&mut *self.session).await.during(ACTION)?;
        }
        Ok(existing.into_iter().collect())
    }

    pub(crate) async fn write_answer(&mut self, key: &Key, answer: &[u8]) -> Result<()> {
        let change = doc! { "$set": { "answer": binary(answer) } };
        let update = self.conn.records.update_one(record::id_filter(key), change);
        update.session(&mut *self.session).await.during("store the answer")?;
        Ok(())
    }
}
