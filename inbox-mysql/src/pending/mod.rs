//! Stores pending messages (retries, dead letters and leases) in a separate table.

mod bring_forward;
mod enqueue;
mod insert;
mod lease;
mod operators;
mod ordering;
mod park;
mod replace;
mod rivals;
mod savepoint;
mod search;
mod take;

use std::borrow::Cow;
use std::time::{Duration, SystemTime};

use inbox_core::store::internal::with_single_forms;
use inbox_core::store::{Blocker, Due};
use inbox_core::uuid::Uuid;
use inbox_core::{
    Acquired, ConsumerGroup, Key, KeyQueue, Lease, Pending, PendingChange, PendingCounts, PendingMessage, PendingState,
    Result, Revision, ScanPage, Scanned, Take, duration_to_micros, from_ticks, stored_ordering_key,
};

use self::ordering::Queues;
use crate::row::{self, MICROSECOND, ticks};
use crate::script::get;
use crate::sql::{bind_key, grouped, keyed, query};
use crate::store::{MySqlInbox, repeat_after_conflict};
use crate::tx::MySqlTx;

with_single_forms!(
    MySqlTx,
    impl Pending for MySqlInbox {
        /// Returns [`ErrorKind::InvalidInput`](inbox_core::ErrorKind::InvalidInput), and parks nothing, if a message is larger
        /// than the server's `max_allowed_packet`.
        async fn park_batch(&self, tx: &mut MySqlTx, messages: &[(&PendingMessage, Duration)]) -> Result<Vec<bool>> {
            park::park(tx, &self.sql, messages).await
        }

        async fn take_batch(&self, group: &ConsumerGroup, take: Take) -> Result<Vec<PendingMessage>> {
            repeat_after_conflict(|| take::take(self, group, take)).await
        }

        async fn acquire(&self, key: &Key, lease: Duration) -> Result<Acquired> {
            repeat_after_conflict(|| lease::acquire(self, key, lease)).await
        }

        async fn settle_batch(
            &self,
            tx: &mut MySqlTx,
            group: &ConsumerGroup,
            leases: &[Lease],
        ) -> Result<Vec<Option<PendingState>>> {
            lease::settle(tx, &self.sql, group, leases).await
        }

        /// Opens a spare connection if the pool has none left.
        async fn renew_batch(&self, group: &ConsumerGroup, leases: &[Lease], duration: Duration) -> Result<Vec<bool>> {
            repeat_after_conflict(|| lease::renew(self, group, leases, duration)).await
        }

        async fn fail(&self, key: &Key, token: i64, error: &str, retry_after: Option<Duration>) -> Result<bool> {
            self.change(|| {
                let fail = query(&self.sql.pending.fail)
                    .bind(error.as_bytes())
                    .bind(retry_after.map(duration_to_micros))
                    .bind(retry_after.is_none());
                bind_key(fail, key).bind(token)
            })
            .await
        }

        async fn replace(
            &self,
            tx: &mut MySqlTx,
            key: &Key,
            new: Option<(&PendingMessage, Due)>,
        ) -> Result<Option<PendingMessage>> {
            if tx.traces.as_ref().is_some_and(|traces| traces.has_settled(key)) {
                return Ok(None);
            }
            tx.session.restores_database = true;
            let previous = self.replace_on(&mut tx.conn, &mut tx.enqueues, key, new).await;
            tx.close_if_broken(previous)
        }

        async fn block(&self, key: &Key, token: i64, error: &str) -> Result<bool> {
            let state = Blocker::state_for(error).as_str();
            let block = || query(&self.sql.pending.block).bind(error.as_bytes()).bind(state);
            self.change(|| bind_key(block(), key).bind(token)).await
        }

        async fn blocked_keys(&self, tx: &mut MySqlTx, group: &ConsumerGroup, keys: &[String]) -> Result<Vec<String>> {
            let stored: Vec<Cow<str>> = keys.iter().map(|key| stored_ordering_key(key)).collect();
            let stored: Vec<&[u8]> = stored.iter().map(|key| key.as_bytes()).collect();
            let heads = Queues::new(tx, &self.sql, group).rare_heads(&stored).await?;
            let blocked = keys
                .iter()
                .zip(stored)
                .filter(|(_, stored)| heads.contains_key(*stored));
            Ok(blocked.map(|(key, _)| key.clone()).collect())
        }

        async fn find_pending(&self, key: &Key) -> Result<Option<PendingMessage>> {
            let rows = self.read(keyed(&self.sql.pending.find, key)).await?;
            rows.first().map(|row| row::message(row, key.group())).transpose()
        }

        async fn list_pending(
            &self,
            group: &ConsumerGroup,
            state: Option<PendingState>,
            after: Option<&PendingMessage>,
            limit: u32,
        ) -> Result<Vec<PendingMessage>> {
            let (time, id) = after.map_or((0, Uuid::nil()), |last| {
                (ticks(last.created_at), last.message.id.as_uuid())
            });
            let list = grouped(&self.sql.pending.list, group).bind(state.map(PendingState::as_str));
            let rows = self.read(list.bind(time).bind(id).bind(i64::from(limit))).await?;
            rows.iter().map(|row| row::message(row, group)).collect()
        }

        async fn bring_forward(
            &self,
            group: &ConsumerGroup,
            reason: &str,
            from: SystemTime,
            limit: u32,
        ) -> Result<Vec<SystemTime>> {
            repeat_after_conflict(|| bring_forward::bring_forward(self, group, reason, from, limit)).await
        }

        async fn count_pending(&self, group: &ConsumerGroup) -> Result<PendingCounts> {
            let mut counts = PendingCounts::default();
            for row in &self.read(grouped(&self.sql.pending.count, group)).await? {
                let (count, oldest): (i64, i64) = (get(row, 1)?, get(row, 2)?);
                counts.set(
                    row::state(row, 0)?,
                    count.unsigned_abs(),
                    from_ticks(oldest, MICROSECOND),
                );
            }
            Ok(counts)
        }

        async fn scan_pending(&self, group: &ConsumerGroup, page: ScanPage<'_>) -> Result<Vec<Scanned>> {
            operators::scan_pending(self, group, page).await
        }

        async fn change_batch(
            &self,
            group: &ConsumerGroup,
            change: PendingChange,
            messages: &[Revision],
        ) -> Result<Vec<bool>> {
            repeat_after_conflict(|| operators::change_batch(self, group, change, messages)).await
        }

        async fn repair(&self, repaired: &PendingMessage) -> Result<bool> {
            repeat_after_conflict(|| operators::repair(self, repaired)).await
        }

        async fn queues(&self, group: &ConsumerGroup, ordering_key: Option<&str>, limit: u32) -> Result<Vec<KeyQueue>> {
            operators::queues(self, group, ordering_key, limit).await
        }
    }
);

impl MySqlInbox {
    /// Ends leases without counting their attempts. Without a `reason`, the messages keep their errors.
    async fn give_back(
        &self,
        group: &ConsumerGroup,
        leases: &[Lease],
        reason: Option<&str>,
        delay: Duration,
    ) -> Result<Vec<bool>> {
        repeat_after_conflict(|| lease::release(self, group, leases, reason, delay)).await
    }

    /// Returns whether a consumer is processing the pending message. A statement that changes it would then wait for
    /// the consumer's transaction.
    pub(crate) async fn is_leased(&self, key: &Key) -> Result<bool> {
        let leased = self.read(keyed(&self.sql.pending.find_any_lease, key)).await?;
        Ok(!leased.is_empty())
    }
}
