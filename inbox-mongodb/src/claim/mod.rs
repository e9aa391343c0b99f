//! Claims messages.
//!
//! The unique `_id` decides: if another transaction has written the same one, and this one cannot see that, the server
//! aborts this one. A plain insert would also abort it for a duplicate.

use std::collections::HashSet;

use inbox_core::store::internal::only;
use inbox_core::{Claim, ConsumerGroup, Delivery, Key, MessageId, Result};
use mongodb::bson::{DateTime, doc};
use serde::Deserialize;

use crate::early_end::Witness;
use crate::error::During;
use crate::record::{self, IDS_PER_COMMAND, Stamp, StoredKey, StoredRecord, binary};
use crate::schema::by_id;
use crate::work::{Owner, Work};

const ACTION: &str = "claim a message";

#[derive(Deserialize)]
struct Existing {
    now: DateTime,
    records: Vec<StoredRecord>,
}

impl Work<'_, '_> {
    /// Claims distinct messages.
    pub(crate) async fn claim(&mut self, group: &ConsumerGroup, deliveries: &[Delivery]) -> Result<Vec<Claim>> {
        let mut claims = Vec::with_capacity(deliveries.len());
        for part in deliveries.chunks(IDS_PER_COMMAND) {
            let existing = match *part {
                [delivery] => self.upsert(group, delivery).await?,
                _ => self.insert_missing(group, part).await?,
            };
            let mut answers = self.confirm(group, &existing).await?;
            for delivery in part {
                let claim = answers.remove(&delivery.id()).unwrap_or(Claim::New);
                if claim.is_new() {
                    self.has_written(group, delivery.id());
                    self.has_claimed(group, delivery.id());
                }
                claims.push(claim);
            }
        }
        Ok(claims)
    }

    /// Claims one message in one round trip. Returns its id if it has a record already, which stays untouched.
    async fn upsert(&mut self, group: &ConsumerGroup, delivery: Delivery) -> Result<Vec<MessageId>> {
        let mut new = doc! { "_id": "$_id", "at": "$$NOW", "by": self.stamp().0 };
        if let Some(fingerprint) = delivery.fingerprint() {
            new.insert("fingerprint", binary(fingerprint.as_bytes()));
        }
        // `$setOnInsert` cannot use the server's time.
        let pipeline = vec![doc! { "$replaceWith": { "$cond": ["$at", "$$ROOT", new] } }];
        let filter = record::one(&Key::new(group.clone(), delivery.id()));
        let upsert = self.store.0.records.update_one(filter, pipeline).upsert(true);
        let result = upsert.session(&mut *self.session).await.during(ACTION)?;
        Ok(Vec::from_iter(result.upserted_id.is_none().then_some(delivery.id())))
    }

    /// Claims messages in two round trips, which cost the server much less than an upsert for each. Returns the ids
    /// that have a record already.
    async fn insert_missing(&mut self, group: &ConsumerGroup, deliveries: &[Delivery]) -> Result<Vec<MessageId>> {
        let records = &self.store.0.records;
        let ids: Vec<MessageId> = deliveries.iter().map(Delivery::id).collect();
        let pipeline = vec![
            doc! { "$match": record::some_records(group, &ids) },
            // This makes one document even of none.
            doc! { "$facet": { "records": [{ "$project": { "_id": 1 } }] } },
            doc! { "$set": { "now": "$$NOW" } },
        ];
        let Existing { now, records: existing } = only(self.read(records, by_id(), pipeline).await.during(ACTION)?)?;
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
            // A router sends unordered inserts to all shards at once.
            let insert = records.insert_many(&new).ordered(false);
            insert.session(&mut *self.session).await.during(ACTION)?;
        }
        Ok(existing.into_iter().collect())
    }

    pub(crate) fn stamp(&self) -> Stamp {
        match self.owner {
            Owner::Store { stamp, .. } => stamp,
            Owner::Caller => Stamp::random(),
        }
    }

    /// Notes that the record of a message now has this transaction's stamp.
    pub(crate) fn has_written(&mut self, group: &ConsumerGroup, id: MessageId) {
        if let Owner::Store { witness, .. } = &mut self.owner {
            witness.get_or_insert_with(|| Witness {
                records: self.store.0.records.clone(),
                key: Key::new(group.clone(), id),
            });
        }
    }
}
