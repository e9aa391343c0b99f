//! The implementation of [`Pending`].
//!
//! Each change reads its messages, decides, and writes them in one transaction. Outside a transaction, a write would
//! wait for a handler that has settled its message. Inside, it conflicts at once.

mod bring_forward;
mod enqueue;
mod lease;
mod operators;
mod park;
mod queue;
mod replace;
#[path = "../schema/row.rs"]
pub(crate) mod row;
mod take;

use std::slice;
use std::time::{Duration, SystemTime};

use inbox_core::store::Due;
use inbox_core::store::internal::{lease_of, only, with_single_forms};
use inbox_core::{
    Acquired, ConsumerGroup, Key, KeyQueue, Lease, MessageId, Pending, PendingChange, PendingCounts, PendingMessage,
    PendingState, Result, Revision, ScanPage, Scanned, Take,
};
use mongodb::bson::{Document, doc};

use self::lease::Ending;
use self::row::{Brief, Row};
use crate::error::During;
use crate::record::{self, IDS_PER_COMMAND, some};
use crate::schema::by_id;
use crate::time::to_micros;
use crate::work::Work;
use crate::{MongoInbox, MongoTx};

const READ: &str = "read pending messages";
const WRITE: &str = "change pending messages";

impl Work<'_, '_> {
    /// Returns those of some messages that are pending, in any order.
    pub(crate) async fn rows(&mut self, group: &ConsumerGroup, ids: &[MessageId]) -> Result<Vec<Brief>> {
        let mut rows = Vec::new();
        for ids in ids.chunks(IDS_PER_COMMAND) {
            let pipeline = vec![
                doc! { "$match": some(group, ids) },
                doc! { "$project": Brief::fields() },
            ];
            let found: Vec<Brief> = self.read(&self.store.0.pending, by_id(), pipeline).await.during(READ)?;
            rows.extend(found);
        }
        Ok(rows)
    }

    /// Sets fields to the values of expressions. A text in them must be in `$literal`.
    async fn set(&mut self, group: &ConsumerGroup, ids: &[MessageId], fields: &Document) -> Result<()> {
        for ids in ids.chunks(IDS_PER_COMMAND) {
            let pending = &self.store.0.pending;
            let update = pending.update_many(some(group, ids), vec![doc! { "$set": fields }]);
            update.hint(by_id()).session(&mut *self.session).await.during(WRITE)?;
        }
        Ok(())
    }

    pub(crate) async fn delete_rows(&mut self, group: &ConsumerGroup, ids: &[MessageId]) -> Result<()> {
        for ids in ids.chunks(IDS_PER_COMMAND) {
            let delete = self.store.0.pending.delete_many(some(group, ids));
            delete.hint(by_id()).session(&mut *self.session).await.during(WRITE)?;
        }
        Ok(())
    }
}

with_single_forms!(
    MongoTx,
    impl Pending for MongoInbox {
        async fn park_batch(&self, tx: &mut MongoTx, messages: &[(&PendingMessage, Duration)]) -> Result<Vec<bool>> {
            tx.run(self, |mut work| Box::pin(async move { work.park(messages).await }))
                .await
        }

        async fn blocked_keys(&self, tx: &mut MongoTx, group: &ConsumerGroup, keys: &[String]) -> Result<Vec<String>> {
            tx.run(self, |mut work| {
                Box::pin(async move { work.blocked_keys(group, keys).await })
            })
            .await
        }

        async fn take_batch(&self, group: &ConsumerGroup, take: Take) -> Result<Vec<PendingMessage>> {
            take::take(self, group, take).await
        }

        async fn acquire(&self, key: &Key, lease: Duration) -> Result<Acquired> {
            self.lease(key, lease).await
        }

        async fn settle_batch(
            &self,
            tx: &mut MongoTx,
            group: &ConsumerGroup,
            leases: &[Lease],
        ) -> Result<Vec<Option<PendingState>>> {
            tx.run(self, |mut work| {
                Box::pin(async move { work.settle(group, leases).await })
            })
            .await
        }

        async fn renew_batch(&self, group: &ConsumerGroup, leases: &[Lease], duration: Duration) -> Result<Vec<bool>> {
            if let Some(renewed) = self.try_renew(group, leases, duration).await? {
                return Ok(renewed);
            }
            let mut renewed = Vec::with_capacity(leases.len());
            for lease in leases {
                // Only a valid lease is written. So after a conflict, an open transaction has settled its message.
                let answer = self.try_renew(group, slice::from_ref(lease), duration).await?;
                renewed.push(answer.is_none_or(|valid| valid == [true]));
            }
            Ok(renewed)
        }

        async fn fail(&self, key: &Key, token: i64, error: &str, retry_after: Option<Duration>) -> Result<bool> {
            let ending = retry_after.map_or(Ending::Dead { error }, |delay| Ending::Failed { error, delay });
            only(self.end_leases(key.group(), &[lease_of(key, token)], ending).await?)
        }

        async fn bring_forward(
            &self,
            group: &ConsumerGroup,
            reason: &str,
            from: SystemTime,
            limit: u32,
        ) -> Result<Vec<SystemTime>> {
            self.make_due(group, reason, from, limit).await
        }

        async fn replace(
            &self,
            tx: &mut MongoTx,
            key: &Key,
            new: Option<(&PendingMessage, Due)>,
        ) -> Result<Option<PendingMessage>> {
            tx.run(self, |mut work| Box::pin(async move { work.replace(key, new).await }))
                .await
        }

        async fn block(&self, key: &Key, token: i64, error: &str) -> Result<bool> {
            let ending = Ending::Blocking { error };
            only(self.end_leases(key.group(), &[lease_of(key, token)], ending).await?)
        }

        async fn change_batch(
            &self,
            group: &ConsumerGroup,
            change: PendingChange,
            messages: &[Revision],
        ) -> Result<Vec<bool>> {
            self.transact(|mut work| Box::pin(async move { work.change(group, change, messages).await }))
                .await
        }

        async fn repair(&self, repaired: &PendingMessage) -> Result<bool> {
            self.transact(|mut work| Box::pin(async move { work.repair(repaired).await }))
                .await
        }

        async fn find_pending(&self, key: &Key) -> Result<Option<PendingMessage>> {
            self.require_setup().await?;
            let rows = self.0.pending.clone_with_type::<Row>();
            let row = rows.find_one(record::one(key)).await.during(READ)?;
            row.map(|row| row.into_message(key.group())).transpose()
        }

        async fn list_pending(
            &self,
            group: &ConsumerGroup,
            state: Option<PendingState>,
            after: Option<&PendingMessage>,
            limit: u32,
        ) -> Result<Vec<PendingMessage>> {
            let after = after.map(|last| (to_micros(last.created_at), last.message.id));
            let page = self.scan(group, ScanPage::new(state, None, limit), after).await?;
            Ok(page.into_iter().map(|scanned| scanned.pending).collect())
        }

        async fn scan_pending(&self, group: &ConsumerGroup, page: ScanPage<'_>) -> Result<Vec<Scanned>> {
            let after = page.after.map(|last| (last.position, last.pending.message.id));
            self.scan(group, page, after).await
        }

        async fn count_pending(&self, group: &ConsumerGroup) -> Result<PendingCounts> {
            self.count_by_state(group).await
        }

        async fn queues(&self, group: &ConsumerGroup, ordering_key: Option<&str>, limit: u32) -> Result<Vec<KeyQueue>> {
            self.longest_queues(group, ordering_key, limit).await
        }
    }
);
