//! Decides whether an existing record proves that a message is a duplicate.
//!
//! A transaction can see commits that have not been replicated yet, and that a failover could roll back. Committing
//! would wait for their replication, but duplicates are acked without a commit. We therefore report a duplicate only if
//! the record is majority-committed or was written by the current transaction.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use futures_util::TryStreamExt;
use inbox_core::{Claim, ConsumerGroup, InFlight, MessageId, Result};
use mongodb::ServerType;
use mongodb::bson::{Document, doc};
use mongodb::options::{ReadConcern, SelectionCriteria};
use parking_lot::Mutex;

use crate::connection::{Connection, read};
use crate::error::During;
use crate::schema::BY_ID;
use crate::schema::record::{StoredRecord, records_filter};
use crate::transaction::TxOps;

const ACTION: &str = "read the record of a duplicate";

fn records_of(group: &ConsumerGroup, ids: &[MessageId]) -> Vec<Document> {
    vec![
        doc! { "$match": records_filter(group, ids) },
        doc! { "$project": StoredRecord::fields() },
    ]
}

impl Connection {
    /// Returns the majority-committed records for `ids`.
    pub(crate) async fn durable_records(&self, group: &ConsumerGroup, ids: &[MessageId]) -> Result<Vec<StoredRecord>> {
        let records = read(&self.records, BY_ID, records_of(group, ids)).await;
        records.during(ACTION)
    }

    /// Returns the ids whose records are committed on any primary, replicated or not. Queries every `mongos` router,
    /// because routers can disagree about the primary during a failover. Returns `None` if the routers are behind a
    /// load balancer and cannot be addressed individually.
    async fn committed_anywhere(&self, group: &ConsumerGroup, ids: &[MessageId]) -> Result<Option<HashSet<MessageId>>> {
        let read_on = async |server: SelectionCriteria| {
            let records = self.records.clone_with_type::<StoredRecord>();
            let find = records
                .find(records_filter(group, ids))
                .projection(StoredRecord::fields());
            let found = find
                .read_concern(ReadConcern::local())
                .selection_criteria(server)
                .await?;
            found.map_ok(|record| record.id()).try_collect::<Vec<_>>().await
        };
        // The driver exposes its server list only during server selection, so collect it from a selection predicate.
        let servers = Arc::new(Mutex::new(HashMap::new()));
        let seen = Arc::clone(&servers);
        let any = SelectionCriteria::Predicate(Arc::new(move |server| {
            let kind = server.server_type();
            seen.lock().insert(server.address().clone(), kind);
            matches!(
                kind,
                ServerType::RsPrimary | ServerType::Mongos | ServerType::LoadBalancer
            )
        }));
        let mut committed = HashSet::from_iter(read_on(any).await.during(ACTION)?);
        let servers = servers.lock().clone();
        for (address, kind) in servers {
            match kind {
                ServerType::LoadBalancer => return Ok(None),
                ServerType::Mongos => {
                    let router = SelectionCriteria::Predicate(Arc::new(move |server| *server.address() == address));
                    committed.extend(read_on(router).await.during(ACTION)?);
                }
                _ => {}
            }
        }
        Ok(Some(committed))
    }
}

impl TxOps<'_, '_> {
    /// Classifies messages whose records are visible to this transaction. A message is a `Duplicate` if its record is
    /// majority-committed or was written by this transaction, and `InFlight` otherwise.
    pub(crate) async fn confirm_duplicates(
        &mut self,
        group: &ConsumerGroup,
        ids: &[MessageId],
    ) -> Result<HashMap<MessageId, Claim>> {
        if ids.is_empty() {
            return Ok(HashMap::new());
        }
        let duplicate = |record: StoredRecord| (record.id(), Claim::Duplicate(record.processed()));
        let durable = self.conn.durable_records(group, ids).await?;
        let mut claims: HashMap<MessageId, Claim> = durable.into_iter().map(duplicate).collect();
        let unconfirmed: Vec<MessageId> = ids.iter().copied().filter(|id| !claims.contains_key(id)).collect();
        if !unconfirmed.is_empty() {
            claims.extend(unconfirmed.iter().map(|id| (*id, Claim::InFlight(InFlight::new()))));
            for mut own in self.own_records(group, &unconfirmed).await? {
                // If a committed record has `unfinished` set, a handler committed the transaction itself, too early.
                // This record is from our own open transaction, where the flag is only a precaution, so ignore it.
                own.unfinished = false;
                claims.extend([duplicate(own)]);
            }
        }
        Ok(claims)
    }

    pub(crate) async fn records(&mut self, group: &ConsumerGroup, ids: &[MessageId]) -> Result<Vec<StoredRecord>> {
        let records = self.read(&self.conn.records, BY_ID, records_of(group, ids)).await;
        records.during(ACTION)
    }

    async fn own_records(&mut self, group: &ConsumerGroup, ids: &[MessageId]) -> Result<Vec<StoredRecord>> {
        if let Some(stamp) = self.markers.as_ref().map(|markers| markers.stamp) {
            let mut records = self.records(group, ids).await?;
            records.retain(|record| record.by == Some(stamp));
            return Ok(records);
        }
        // The application started this transaction, so its records carry no transaction id that we could match.
        // Instead, we count a record as its own if the record is visible inside the transaction but not outside.
        //
        // That only holds if both reads go to the same primary, so we read inside the transaction last. A failover
        // would have aborted the transaction, and that read would fail.
        let Some(committed) = self.conn.committed_anywhere(group, ids).await? else {
            return Ok(Vec::new());
        };
        let mut records = self.records(group, ids).await?;
        records.retain(|record| !committed.contains(&record.id()));
        Ok(records)
    }
}
