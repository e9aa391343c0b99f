//! Reads checkpoints and updates them by compare-and-swap.

use std::time::SystemTime;

use futures_util::TryStreamExt;
use futures_util::future::try_join;
use inbox_core::{
    CheckpointRows, CheckpointSwap, Checkpoints, ConsumerGroup, Error, ErrorKind, Key, Result, Transactions,
    async_trait,
};
use mongodb::bson::{Bson, DateTime, Document, bson, doc};
use mongodb::options::ReadConcern;
use serde::Deserialize;

use crate::connection::{PRIMARY, read};
use crate::error::{During, ErrorClass, OUTSIDE_STABLE_API, cause_of, code_of, convert};
use crate::schema::{BY_ID, Topology, record};
use crate::store::MongoInbox;
use crate::transaction::TxOps;

#[derive(Deserialize)]
struct Row {
    name: String,
    text: String,
}

fn key(group: &ConsumerGroup, name: &str) -> Bson {
    bson!({ "group": group.as_str(), "name": name })
}

#[async_trait]
impl Checkpoints for MongoInbox {
    async fn read_checkpoints(&self, group: &ConsumerGroup, prefix: &str) -> Result<CheckpointRows> {
        let (timeline, now) = self.timeline().await?;
        let end = format!("{prefix}{}", char::MAX);
        let pipeline = vec![
            doc! { "$match": { "_id": { "$gte": key(group, prefix), "$lt": key(group, &end) } } },
            doc! { "$project": { "name": "$_id.name", "text": 1 } },
        ];
        let rows = read(&self.0.checkpoints, BY_ID, pipeline).await;
        let rows: Vec<Row> = rows.during("read the checkpoints")?;
        let rows = rows.into_iter().map(|row| (row.name, row.text));
        Ok(CheckpointRows::new(rows, now.to_system_time(), timeline))
    }

    async fn swap_checkpoint(&self, group: &ConsumerGroup, swap: CheckpointSwap<'_>) -> Result<bool> {
        let mut tx = self.0.begin_internal().await?;
        let is_written = tx.run(&self.0, |ops| Box::pin(write(ops, group, swap))).await?;
        // We may only commit if the database has not failed over, restarted or been restored since the caller read the
        // checkpoint. Any of those events changes the `timeline` string. Such an event cannot slip in between this
        // check and the commit, because it would also abort our open transaction.
        if self.timeline().await?.0 == swap.timeline && is_written {
            return self.commit(tx).await.map(|()| true);
        }
        self.rollback(tx).await.map(|()| false)
    }

    async fn redate_record(&self, key: &Key, expected: SystemTime, new: SystemTime) -> Result<Option<SystemTime>> {
        let mut filter = record::id_filter(key);
        filter.insert("at", DateTime::from_system_time(expected));
        let change = doc! { "$set": { "at": DateTime::from_system_time(new) } };
        let result = self.0.records.update_one(filter, change).await;
        Ok((result.during("change the time of a record")?.matched_count == 1).then_some(new))
    }

    async fn has_processed_messages(&self, group: &ConsumerGroup) -> Result<bool> {
        self.0.require_setup().await?;
        Ok(self.0.oldest_non_pending(group).await?.is_some())
    }
}

async fn write(ops: &mut TxOps<'_, '_>, group: &ConsumerGroup, swap: CheckpointSwap<'_>) -> Result<bool> {
    let rows = &ops.conn.checkpoints;
    let session = &mut *ops.session;
    let mut filter = doc! { "_id": key(group, swap.name) };
    filter.extend(swap.expected.map(|text| ("text".to_owned(), text.into())));
    let is_written = match (swap.expected, swap.new) {
        (Some(_), None) => {
            let deleted = rows.delete_one(filter).session(session).await;
            deleted.map(|result| result.deleted_count == 1)
        }
        (Some(_), Some(text)) => {
            let update = rows.update_one(filter, doc! { "$set": { "text": text } });
            update.session(session).await.map(|result| result.matched_count == 1)
        }
        (None, text) => {
            let upsert = rows.update_one(filter, doc! { "$setOnInsert": { "text": text } });
            let upserted = upsert.upsert(true).session(session).await;
            upserted.map(|result| result.upserted_id.is_some())
        }
    };
    is_written.during("write a checkpoint")
}

impl MongoInbox {
    /// Returns the timeline (a string that changes whenever the database may have lost commits) and the server's time.
    ///
    /// A normal failover never loses majority-committed writes, but a restore or a forced reconfiguration can. Both
    /// restart a primary, elect a new one or recreate the records collection, so the timeline combines the collection's
    /// UUID with the identity of each primary.
    async fn timeline(&self) -> Result<(String, DateTime)> {
        let (hello, records) = try_join(self.0.hello(), self.identity_of_records()).await?;
        let primaries = match hello.topology()? {
            Topology::ReplicaSet => hello.term(),
            Topology::Cluster => self.primaries_of_shards().await?,
        };
        Ok((format!("{records} {}", primaries.join(" ")), hello.now()?))
    }

    /// Returns the UUID of the records collection. Fails if the records or checkpoints collection does not exist.
    async fn identity_of_records(&self) -> Result<String> {
        const ACTION: &str = "use listCollections, which checkpoints need";
        let names = [self.0.records.name(), self.0.checkpoints.name()];
        let list = doc! { "listCollections": 1, "filter": { "name": { "$in": names.as_slice() } } };
        let list = self.database().run_cursor_command(list).selection_criteria(PRIMARY);
        let found: Vec<Document> = list.await.during(ACTION)?.try_collect().await.during(ACTION)?;
        let [records, checkpoints] = names.map(|name| {
            let collection = found
                .iter()
                .find(|found| found.get_str("name").is_ok_and(|own| own == name));
            let uuid = collection.and_then(|found| found.get_document("info").ok()?.get("uuid"));
            uuid.ok_or_else(|| {
                ErrorClass::Missing.error("use checkpoints", format_args!("there is no collection {name}"))
            })
        });
        Ok(match checkpoints.and(records)? {
            Bson::Binary(uuid) => uuid::Uuid::from_slice(&uuid.bytes).unwrap_or_default().to_string(),
            other => other.to_string(),
        })
    }

    /// Returns the host and start time of the primary of each shard that holds records. Uses `$indexStats`, the only
    /// way to get this information through `mongos`.
    async fn primaries_of_shards(&self) -> Result<Vec<String>> {
        const ACTION: &str = "read the timeline of the shards";
        let pipeline = [
            doc! { "$indexStats": {} },
            doc! { "$match": { "name": "_id_" } },
            doc! { "$project": { "host": 1, "since": "$accesses.since" } },
            doc! { "$sort": { "host": 1 } },
        ];
        let read = self.0.records.aggregate(pipeline).read_concern(ReadConcern::local());
        let primaries: Vec<Document> = match read.await {
            Ok(cursor) => cursor.try_collect().await.during(ACTION)?,
            Err(error) if ErrorClass::of(&error) == ErrorClass::Privilege => {
                let message = format!(
                    "the user lacks indexStats on {}, which checkpoints need in a cluster; grant it",
                    self.0.records.namespace()
                );
                return Err(Error::new(ErrorKind::Denied, message).with_source(cause_of(&error)));
            }
            Err(error) if code_of(&error) == Some(OUTSIDE_STABLE_API) => {
                let message = "the strict Stable API has no $indexStats, which checkpoints need in a cluster; turn \
                               `strict` off in the client's options";
                return Err(Error::new(ErrorKind::Denied, message).with_source(cause_of(&error)));
            }
            Err(error) => return Err(convert(ACTION, &error)),
        };
        let describe = |primary: &Document| {
            let since = primary
                .get_datetime("since")
                .map_or(0, |since| since.timestamp_millis());
            format!("{}@{since}", primary.get_str("host").unwrap_or_default())
        };
        Ok(primaries.iter().map(describe).collect())
    }
}
