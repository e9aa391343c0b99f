//! Decides whether a record that a transaction sees makes its message a duplicate.
//!
//! A transaction sees commits that only the primary has. Its own commit would wait for them, but there is none after a
//! duplicate. So a duplicate needs a record that a majority has, or that this transaction has written.

use std::collections::HashMap;

use inbox_core::{Claim, ConsumerGroup, InFlight, MessageId, Result};
use mongodb::bson::{Document, doc};

use crate::MongoInbox;
use crate::error::During;
use crate::record::{StoredRecord, some_records};
use crate::schema::by_id;
use crate::server::Hello;
use crate::work::{self, Owner, Work};

const ACTION: &str = "read the record of a duplicate";

/// The driver chooses a router at random.
const TRIES_FOR_THE_SAME_ROUTER: usize = 50;

fn records_of(group: &ConsumerGroup, ids: &[MessageId]) -> Vec<Document> {
    vec![
        doc! { "$match": some_records(group, ids) },
        doc! { "$project": StoredRecord::fields() },
    ]
}

impl MongoInbox {
    /// Returns those records of some messages that a majority has.
    pub(crate) async fn durable_records(&self, group: &ConsumerGroup, ids: &[MessageId]) -> Result<Vec<StoredRecord>> {
        let records = work::read(&self.0.records, by_id(), records_of(group, ids)).await;
        records.during(ACTION)
    }
}

impl Work<'_, '_> {
    /// Returns the answers for messages whose records this transaction sees.
    pub(crate) async fn confirm(
        &mut self,
        group: &ConsumerGroup,
        ids: &[MessageId],
    ) -> Result<HashMap<MessageId, Claim>> {
        if ids.is_empty() {
            return Ok(HashMap::new());
        }
        let duplicate = |record: StoredRecord| (record.id(), Claim::Duplicate(record.processed()));
        let durable = self.store.durable_records(group, ids).await?;
        let mut answers: HashMap<MessageId, Claim> = durable.into_iter().map(duplicate).collect();
        let doubtful: Vec<MessageId> = ids.iter().copied().filter(|id| !answers.contains_key(id)).collect();
        if !doubtful.is_empty() {
            answers.extend(doubtful.iter().map(|id| (*id, Claim::InFlight(InFlight::new()))));
            answers.extend(self.own_records(group, &doubtful).await?.into_iter().map(duplicate));
        }
        Ok(answers)
    }

    pub(crate) async fn records(&mut self, group: &ConsumerGroup, ids: &[MessageId]) -> Result<Vec<StoredRecord>> {
        let records = self.read(&self.store.0.records, by_id(), records_of(group, ids)).await;
        records.during(ACTION)
    }

    async fn own_records(&mut self, group: &ConsumerGroup, ids: &[MessageId]) -> Result<Vec<StoredRecord>> {
        if let Owner::Store { stamp, .. } = self.owner {
            let mut records = self.records(group, ids).await?;
            records.retain(|record| record.by == Some(stamp));
            return Ok(records);
        }
        // A record is the caller's own if nobody else sees it on the same primary. The transaction reads after the other
        // side, which proves that there was no failover in between.
        let Some(committed) = self.committed_on_the_same_server(group, ids).await? else {
            return Ok(Vec::new());
        };
        let mut records = self.records(group, ids).await?;
        records.retain(|record| committed.iter().all(|other| other.id() != record.id()));
        Ok(records)
    }

    /// Reads records in another transaction, through the same server as this one. Another router may know another primary.
    async fn committed_on_the_same_server(
        &mut self,
        group: &ConsumerGroup,
        ids: &[MessageId],
    ) -> Result<Option<Vec<StoredRecord>>> {
        let (store, database) = (self.store, self.store.database());
        let own_server = Hello::in_session(database, self.session).await?.process();
        for _ in 0..TRIES_FOR_THE_SAME_ROUTER {
            let mut other = store.begin_own().await?;
            let read = other.run(store, |mut work| {
                Box::pin(async move {
                    let records = work.records(group, ids).await?;
                    Ok((records, Hello::in_session(database, work.session).await?.process()))
                })
            });
            // Dropping it does not wait for a majority.
            let (records, server) = read.await?;
            if server == own_server {
                return Ok(Some(records));
            }
        }
        Ok(None)
    }
}
