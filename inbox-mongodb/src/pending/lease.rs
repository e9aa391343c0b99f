//! Acquires, renews and settles leases.

use std::collections::HashMap;
use std::time::Duration;

use inbox_core::{
    Acquired, ConsumerGroup, ErrorKind, InFlight, Key, Lease, Message, MessageId, PendingMessage, PendingState, Result,
};
use mongodb::bson::{Document, doc};

use super::WRITE;
use crate::connection::Connection;
use crate::error::During;
use crate::schema::BY_ID;
use crate::schema::record::{self, IDS_PER_COMMAND, records_filter};
use crate::schema::row::{Row, RowMetadata, Stage};
use crate::schema::time::{age, from_now, to_micros};
use crate::transaction::{MongoTx, TxOps};

/// Returns the `$set` fields that revoke a lease. They increment the fencing token, and remove the `holds` field, which
/// reserves the message's ordering key for the lease's holder.
pub(super) fn revocation() -> Document {
    doc! { "token": { "$add": ["$token", 1] }, "holds": "$$REMOVE" }
}

impl TxOps<'_, '_> {
    /// Returns, for each lease, the stage of its message, or `None` if the lease is no longer valid.
    pub(super) async fn valid_stages(&mut self, group: &ConsumerGroup, leases: &[Lease]) -> Result<Vec<Option<Stage>>> {
        let ids: Vec<MessageId> = leases.iter().map(|lease| lease.id).collect();
        let rows = self.rows(group, &ids).await?;
        let rows: HashMap<MessageId, &RowMetadata> = rows.iter().map(|row| (row.id(), row)).collect();
        let stage = |lease: &Lease| {
            rows.get(&lease.id)
                .filter(|row| row.matches_lease(lease))
                .map(|row| row.state)
        };
        Ok(leases.iter().map(stage).collect())
    }

    pub(crate) async fn settle(
        &mut self,
        group: &ConsumerGroup,
        leases: &[Lease],
    ) -> Result<Vec<Option<PendingState>>> {
        let stages = self.valid_stages(group, leases).await?;
        self.delete_rows(group, &ids_where(leases, &stages, Stage::has_lease))
            .await?;
        for (lease, stage) in leases.iter().zip(&stages) {
            if *stage == Some(Stage::Running) {
                self.track_settled(group, lease.id, lease.token);
            }
        }
        let running = ids_where(leases, &stages, |stage| stage == Stage::Running);
        for ids in running.chunks(IDS_PER_COMMAND) {
            let change = doc! { "$currentDate": { "at": true }, "$set": { "by": self.stamp().0 } };
            let update = self.conn.records.update_many(records_filter(group, ids), change);
            let updated = update.hint(BY_ID.hint()).session(&mut *self.session).await;
            // To find out whether a handler has committed this transaction itself, we later check whether one of the
            // records that we wrote is visible outside the transaction. We must pick a record that we really updated.
            // If any is missing (someone may have deleted it manually), we pick none of these.
            if updated.during("update the record of a retry")?.matched_count == ids.len() as u64 {
                self.track_written(group, ids[0]);
            }
        }
        Ok(stages.into_iter().map(|stage| stage.map(Stage::state)).collect())
    }

    async fn set_where_valid(
        &mut self,
        group: &ConsumerGroup,
        leases: &[Lease],
        fields: &Document,
    ) -> Result<Vec<bool>> {
        let stages = self.valid_stages(group, leases).await?;
        self.set(group, &ids_where(leases, &stages, Stage::has_lease), fields)
            .await?;
        Ok(stages.iter().map(Option::is_some).collect())
    }

    async fn undo_leases(&mut self, group: &ConsumerGroup, granted: &[(Lease, PendingState)]) -> Result<()> {
        for stage in [Stage::Waiting, Stage::Running, Stage::Leased] {
            let from_stage = granted.iter().filter(|(_, state)| *state == stage.state());
            let leases: Vec<Lease> = from_stage.map(|(lease, _)| *lease).collect();
            let mut fields = revocation();
            fields.extend(doc! { "state": stage, "available_at": "$$NOW" });
            // Only `acquire` counts an attempt.
            if stage == Stage::Leased {
                fields.insert("attempts", doc! { "$subtract": ["$attempts", 1] });
            }
            self.set_where_valid(group, &leases, &fields).await?;
        }
        Ok(())
    }

    /// Tries to lease a message that the broker still owns. Returns `None` if the message already has a record.
    async fn lease(&mut self, key: &Key, duration: Duration) -> Result<Option<Acquired>> {
        let group = key.group();
        let id = key.id();
        // The previous lease holder may be committing right now, which deletes the pending row and inserts the record.
        // The two can be on different shards, whose snapshots start at different times. Reading the record first could
        // then miss both, and we would lease a finished message. We therefore read the row first. If the row is already
        // gone, the second read sees the record. If the holder commits later, our write below conflicts.
        let existing = self.read_existing(group, &[id]).await?;
        if !self.records(group, &[id]).await?.is_empty() {
            return Ok(None);
        }
        let last = existing.rows.get(&id);
        if let Some(row) = last.filter(|row| row.state != Stage::Leased || !row.is_due(existing.now)) {
            let rest = age(existing.now, row.available_at.unwrap_or(existing.now));
            return Ok(Some(Acquired::InFlight(InFlight::new().retry_after(rest))));
        }
        let mut message = Message::new(id, []);
        message.token = to_micros(existing.now.into()).max(last.map_or(0, |row| row.token + 1));
        message.attempt = u32::try_from(last.map_or(0, |row| row.attempts) + 1).unwrap_or(u32::MAX);
        let lease = message.lease();
        if last.is_some() {
            let fields = doc! {
                "token": lease.token,
                "attempts": i64::from(lease.attempt),
                "available_at": from_now(duration),
            };
            self.set(group, &[id], &fields).await?;
        } else {
            let row = Row::new(&PendingMessage::new(group.clone(), message, PendingState::Leased))?;
            self.insert(group, vec![(row, duration)], &existing).await?;
        }
        Ok(Some(Acquired::Leased(lease)))
    }
}

fn ids_where(leases: &[Lease], stages: &[Option<Stage>], is_selected: impl Fn(Stage) -> bool) -> Vec<MessageId> {
    let selected = leases
        .iter()
        .zip(stages)
        .filter(|(_, stage)| stage.is_some_and(&is_selected));
    selected.map(|(lease, _)| lease.id).collect()
}

impl Connection {
    pub(crate) async fn lease(&self, key: &Key, duration: Duration) -> Result<Acquired> {
        // If the transaction finds a record, the message is a duplicate, but only once that record is replicated to a
        // majority. Committing waits for a majority even if the transaction wrote nothing. After the commit,
        // `durable_records` below can therefore confirm the record.
        let mut tx = self.begin_internal().await?;
        let result = tx.run_once(self, |ops| Box::pin(ops.lease(key, duration))).await;
        let granted = match result {
            Ok(Some(Acquired::Leased(lease))) => vec![(lease, PendingState::Leased)],
            _ => Vec::new(),
        };
        let in_flight = Acquired::InFlight(InFlight::new());
        match self.end_with_leases(tx, result, key.group(), &granted).await {
            Ok(Some(result)) => Ok(result),
            Ok(None) => {
                let record = self.durable_records(key.group(), &[key.id()]).await?.pop();
                Ok(record.map_or(in_flight, |record| Acquired::Duplicate(record.processed())))
            }
            Err(error) if error.kind() == ErrorKind::Conflict => Ok(in_flight),
            Err(error) => Err(error),
        }
    }

    /// Commits or rolls back a transaction that granted leases. `granted` pairs each lease with the message's previous
    /// state.
    ///
    /// A commit can succeed on the primary, yet fail to reach a majority in time. The caller then gets an error and
    /// never runs the messages, although they are leased. In that case we undo the leases.
    pub(super) async fn end_with_leases<T>(
        &self,
        tx: MongoTx,
        result: Result<T>,
        group: &ConsumerGroup,
        granted: &[(Lease, PendingState)],
    ) -> Result<T> {
        let result = tx.end(result).await;
        if !granted.is_empty() && matches!(&result, Err(error) if error.kind() == ErrorKind::OutcomeUnknown) {
            // The commit probably timed out waiting for a majority of replicas, and the undo will probably do so too.
            // It still takes effect on the primary, so ignore its error.
            let _ = Box::pin(self.transact(|ops| Box::pin(ops.undo_leases(group, granted)))).await;
        }
        result
    }

    /// Renews leases and returns which of them are still valid. Returns `None` on a write conflict with another
    /// transaction.
    pub(crate) async fn try_renew(
        &self,
        group: &ConsumerGroup,
        leases: &[Lease],
        duration: Duration,
    ) -> Result<Option<Vec<bool>>> {
        let fields = &doc! { "available_at": from_now(duration) };
        self.try_transact(|ops| Box::pin(ops.set_where_valid(group, leases, fields)))
            .await
    }

    /// Deletes leased messages that the caller has finished outside the store, as an outbox relay does by publishing.
    ///
    /// This needs no transaction. No handler has the rows locked, and deleting a leased message never requires an
    /// update to the messages that are queued behind it.
    pub(crate) async fn finish(&self, group: &ConsumerGroup, leases: &[Lease]) -> Result<()> {
        // Messages that were dequeued together usually share a token, so grouping by token saves round trips.
        let mut by_token: HashMap<i64, Vec<MessageId>> = HashMap::new();
        for lease in leases {
            by_token.entry(lease.token).or_default().push(lease.id);
        }
        for (token, ids) in by_token {
            for ids in ids.chunks(IDS_PER_COMMAND) {
                let mut filter = record::ids_filter(group, ids);
                filter.extend(doc! { "token": token, "state": Stage::any_of(&[Stage::Running, Stage::Leased]) });
                self.pending
                    .delete_many(filter)
                    .hint(BY_ID.hint())
                    .await
                    .during(WRITE)?;
            }
        }
        Ok(())
    }
}
